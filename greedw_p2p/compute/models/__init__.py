"""numpy models with parameters in one flat vector and gradients summed over samples."""
