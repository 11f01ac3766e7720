"""Runs a recipe in a study of two sites, and by hand."""

import torch

from tests.unit.site.two_site_study import TwoSiteStudy

ROUNDS = 3


def other_update(update):
    """The other site trains nothing useful, so a script that ignores the global model ends far from it."""
    return {name: values * 0.5 for name, values in update.items() if not name.endswith("n_averaged")}


def train_by_hand(recipe):
    for _ in range(ROUNDS):
        recipe.train_epoch()
        update = {name: values.float() for name, values in recipe.shared().items()}
        other = other_update(update)
        recipe.load({name: (update[name] + other[name]) / 2 for name in update})
    return recipe


def train_in_study(folder, build, *, is_killed):
    """With ``is_killed``, each round's first attempt is lost after its training, and the script starts again."""
    killed_epochs = set() if is_killed else set(range(ROUNDS))
    with TwoSiteStudy(folder, range(1, ROUNDS + 1), other_update).running() as study:
        while True:
            recipe = build()
            loop = recipe.federate(ROUNDS, **study.arguments)
            for epoch in loop:
                recipe.train_epoch()
                if epoch not in killed_epochs:
                    killed_epochs.add(epoch)
                    loop.close()
                    break
            else:
                return recipe


def assert_fedavg_with_and_without_kills(tmp_path_factory, build):
    expected = train_by_hand(build()).outcome()
    for is_killed in (False, True):
        trained = train_in_study(tmp_path_factory.mktemp("study"), build, is_killed=is_killed)
        torch.testing.assert_close(trained.outcome(), expected, rtol=0, atol=0)
