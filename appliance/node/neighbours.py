"""What this node notices of its peers' connections, and says as a fault of its own until it is over."""

from appliance.node.errands import Executor
from appliance.node.ports import Mesh
from appliance.words.errors import OperatorError


def check_twins(mesh: Mesh, errands: Executor) -> None:
    """Say which nodes run twice."""
    twins = sorted(mesh.twins)
    if not twins:
        errands.mended("copy")
        return
    what = f"{' and '.join(twins)} {'runs' if len(twins) == 1 else 'run'} twice, and each cuts the other off"
    todo = "somebody copied the node's folder to another machine; stop the copy, and give it a name and a key"
    errands.failed("copy", OperatorError(f"{what}: {todo}"))
