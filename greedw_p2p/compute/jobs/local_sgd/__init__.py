"""Local SGD: its rules and its replica."""
