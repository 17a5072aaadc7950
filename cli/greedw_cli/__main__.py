"""Entry point for ``python -m greedw_cli``, for when ``greedw`` is not on the PATH."""

from greedw_cli.app import main

if __name__ == "__main__":
    main()
