"""`segue secrets`: create the Kubernetes Secrets that the manifests need.

`folder` generates them and keeps them on disk, `cluster` uploads them with kubectl, and `command` is the command.
"""
