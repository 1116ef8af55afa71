"""Scenes and attacks for owners, teams, grants and services."""
