"""Submits NVFlare's FedAvg recipe with its defaults. The arguments are ``ADMIN_KIT ROUNDS``."""

import sys
from pathlib import Path

from nvflare.fuel.utils.constants import FrameworkType
from nvflare.recipe import ProdEnv
from nvflare.recipe.fedavg import FedAvgRecipe

from bench.peers.foreign.synthetic_flower.run import SITES
from bench.peers.foreign.synthetic_nvflare.persistor import ReportingPersistor

LOGIN_TIMEOUT_S = 120.0

if __name__ == "__main__":
    kit = Path(sys.argv[1])
    recipe = FedAvgRecipe(
        min_clients=SITES,
        num_rounds=int(sys.argv[2]),
        train_script=str(Path(__file__).with_name("client.py")),
        framework=FrameworkType.NUMPY,
        model_persistor=ReportingPersistor(),
    )
    recipe.execute(ProdEnv(str(kit), login_timeout=LOGIN_TIMEOUT_S, username=kit.name))
