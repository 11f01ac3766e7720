"""What ``test_model_schemas.py`` shares with other tests."""


def make_study(name, last=0, initial=None, **options):
    options = {"label": "sick", "classes": ["no", "yes"], "numbers": ["age", "weight"]} | options
    return {
        "name": name,
        "initial": initial,
        "task": {"name": "tabular", "data": "rows", "options": options},
        "training": {"epochs": 5},
        "rounds": {"last": last, "interval_s": 0.0},
        "delivery": {"window_s": 0.0},
        "privacy": {"exchange": "sealed", "trusted_sites": True},
    }
