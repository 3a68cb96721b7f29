"""Single sign-on with real OpenID Connect providers, three servers, an agent with HTTPS, and Chromium."""
