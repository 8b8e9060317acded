"""What is true of a cluster, as items and listings. The command line, the page and the metrics show them."""
