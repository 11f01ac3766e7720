"""Run random histories. A failure prints its trace and the command that replays it."""

from tests.simulated.virtual.histories import main
from tests.simulated.virtual.random_history.generator import COUNTED, MODULE, run_history

main(MODULE, __doc__, run_history, features=COUNTED)
