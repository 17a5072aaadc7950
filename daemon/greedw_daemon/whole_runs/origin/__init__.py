"""The side of a whole run that submits it, and gets its results.

``sending`` drives each run. A result is fetched (``result_download``), checked against the earlier
runs (``order_check``), given its place (``delivery_plan``), and moved there (``staging``).
"""
