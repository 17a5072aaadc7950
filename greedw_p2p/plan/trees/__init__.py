"""The trees and stripes that carry the all-reduce. GreedW's greedy tree is in ``tree.py``."""
