"""Programs whose model is a PyTorch module. No other package of greedw imports PyTorch."""
