"""Draws tables, screens and progress."""
