"""Scenes and attacks for clusters that were set up with a link."""
