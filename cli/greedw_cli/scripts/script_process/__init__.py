"""The part of ``greedw run`` inside the Python processes of the user's command."""
