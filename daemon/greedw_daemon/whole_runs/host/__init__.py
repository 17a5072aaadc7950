"""The side of a whole run that runs its command.

``hosting`` drives each attempt. It gets its files and packages (``preparation``), and a supervisor
(``attempt_process``). That process lays out the project (``workspace``), runs the command
(``command_process``), and lists the results (``collection``).
"""
