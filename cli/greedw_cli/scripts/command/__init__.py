"""The commands ``greedw run`` and ``greedw resume``, in the user's terminal."""
