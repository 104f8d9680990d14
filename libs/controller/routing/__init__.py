"""Routing: choose a worker and a cached prefix for a request."""
