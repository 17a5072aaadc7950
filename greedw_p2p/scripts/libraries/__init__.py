"""The releases and private names of the libraries that greedw depends on."""
