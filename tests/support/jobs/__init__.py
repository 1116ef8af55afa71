"""Scenes and attacks for jobs and their workers."""
