"""Tests that span services, most of them on a real local cluster."""
