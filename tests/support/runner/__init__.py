"""How tests are chosen and run, what they may skip and leave behind, and the tests of that."""
