"""FedAvg of the training patterns at two sites, in plain PyTorch."""

from dataclasses import dataclass

from tests.unit.site.training_patterns import ROUNDS, SAMPLES


@dataclass
class Run:
    model: dict
    updates: list
    """By site and round."""
    losses: list
    """By site and version."""


def average(updates):
    shares = [samples / sum(SAMPLES) for samples in SAMPLES]
    return {name: sum(share * each[name] for share, each in zip(shares, updates, strict=True)) for name in updates[0]}


def run_fedavg(pattern):
    sites = [pattern(number) for number in range(len(SAMPLES))]
    run = Run(model=_weights(sites[0]), updates=[[] for _ in sites], losses=[[] for _ in sites])
    for epoch in range(ROUNDS):
        for number, site in enumerate(sites):
            run.losses[number].append(_load_and_evaluate(site, run.model))
            site.train(epoch)
            run.updates[number].append(_weights(site))
        run.model = average([updates[-1] for updates in run.updates])

    for number, site in enumerate(sites):
        run.losses[number].append(_load_and_evaluate(site, run.model))
    return run


def _load_and_evaluate(site, weights):
    state = site.model.state_dict()
    rounded = {name: each if state[name].is_floating_point() else each.round() for name, each in weights.items()}
    site.model.load_state_dict(rounded, strict=False)
    if site.after_load:
        site.after_load()

    site.model.eval()
    loss = site.evaluate()["loss"]
    site.model.train()
    return loss


def _weights(site):
    state = site.model.state_dict()
    return {name: each.float().clone() for name, each in state.items() if not name.endswith("_extra_state")}
