"""What every command needs: options, settings, the session, questions and exit codes."""
