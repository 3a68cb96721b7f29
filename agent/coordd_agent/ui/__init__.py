"""The web UI: plain JavaScript modules without a build step. `app.js` is the entry point."""
