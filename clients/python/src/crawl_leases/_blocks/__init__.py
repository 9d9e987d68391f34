"""Recognises block pages: known ones by a table, and unknown ones by how they differ from good pages."""
