"""An operator's actions on studies, for the command line and for programs."""
