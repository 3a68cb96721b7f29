"""The manual as a static site. The tests install the generator into a temporary environment."""
