"""Fuzz targets for a recovery without a cluster."""
