"""The site of ``scripts/docs``: Sphinx builds it from the pages as they are, and from the API's descriptions."""
