"""Construction of the trees and stripes that carry the all-reduce."""
