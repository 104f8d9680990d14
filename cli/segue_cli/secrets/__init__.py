"""`segue secrets`: create the Kubernetes Secrets that the chart needs, from outside the cluster.

`folder` generates them and keeps them on disk, `cluster` uploads them with kubectl, and `command` is the command.
"""
