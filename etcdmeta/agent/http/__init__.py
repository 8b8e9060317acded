"""The agent's HTTP port: server, TLS, authentication and InfluxQL."""
