"""Tests of whole clusters. This file makes the folder a package, so that its fixtures end before other tests begin."""
