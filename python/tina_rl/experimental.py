"""Exists so that importing one of TRL's experimental trainers explains what to do."""

from tina_rl._missing import error_for

raise error_for("experimental")
