"""Local SGD: its rules, its replica, and its measurement of the gradient noise scale."""
