"""Scenes in which machines come back from backups."""
