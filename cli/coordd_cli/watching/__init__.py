"""`coordctl watch` and `coordctl template`: subscriptions, handlers, and templates in Jinja or Go (`go/`)."""
