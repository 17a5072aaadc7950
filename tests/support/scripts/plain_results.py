"""Runs a sample script as python does, for a comparison with its job."""

import importlib
import os
import runpy
import sys


def train_with_python(script, option):
    sys.argv = [script, "out", option]
    found = runpy.run_path(script, run_name="__main__")
    return found["losses"], {k: v.numpy() for k, v in found["model"].state_dict().items()}


def compare_in(directory, function):
    os.chdir(directory)
    importlib.import_module("torch._dynamo")  # each process's optimizer would import it
    function()
