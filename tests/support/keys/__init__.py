"""Scenes and attacks for keys, epochs and ceremonies."""
