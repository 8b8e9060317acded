"""``python -m etcdmeta.reference``: runs one node of the reference database."""

from etcdmeta.reference import main

if __name__ == "__main__":
    main()
