"""The lane ``restore``: etcd is lost, and an operator brings older metadata back."""
