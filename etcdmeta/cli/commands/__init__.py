"""The commands, one module for each noun. A command parses, calls the library, asks and prints."""
