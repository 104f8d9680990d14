"""Routing policies for trace replay: the interface (`base`), Segue's own routing (`segue`) and the `baselines`."""
