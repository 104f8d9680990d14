"""The libraries that Segue's services share. docs/architecture.md lists them under "Folders"."""
