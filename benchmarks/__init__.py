"""Speed measurements. Run one with `make bench NAME=<module>`; docs/benchmarks.md has the results."""
