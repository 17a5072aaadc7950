"""Work allocation: the agreed compute speeds and the shares derived from them."""
