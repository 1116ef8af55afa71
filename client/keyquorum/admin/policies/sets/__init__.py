"""The sets of controls that come with keyquorum (``NAME.yaml``), with scenarios that test them
(``NAME.scenarios.yaml``)."""
