"""The commands `services`, `checks` and `resolve`, and the drains of `maint`."""
