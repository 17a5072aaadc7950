"""The checks that a job computes the steps that the script would compute."""
