"""Seeds a script's global random generators from its study until its loop begins, so all sites build the same buffers.

All members know that seed, so the loop replaces it with a secret one. A script's own seed stays.

Every process of a script imports this module first, so it needs only the standard library. It imports neither NumPy nor
PyTorch, because a script may first set the variables that configure them.
"""

import functools
import os
import random
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

SEED_VARIABLE = "P2PFL_SEED"

_STATE_FUNCTIONS = {"random": ("getstate", "setstate"), "numpy.random": ("get_state", "set_state")}
_MODULES = (*_STATE_FUNCTIONS, "torch")
_RANK_ENTRY = ("torch.multiprocessing.spawn", "_wrap")
"""The function that ``torch.multiprocessing.spawn`` runs in each rank."""

_releases: list[Callable[[], None]] = []
"""For each generator that has got the study's seed, the function that replaces it."""


def apply_study_seed() -> None:
    """Seed the generators of a new process, each as soon as it is imported."""
    if not _is_multiprocessing_worker():
        _seed_all()
        return

    # The workers of a pool must draw different numbers, but a rank builds the model.
    def seed_rank(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "pickle.find_class" and arguments == _RANK_ENTRY:
            _seed_all()

    sys.addaudithook(seed_rank)


def release_study_seed() -> None:
    """Give the generators that still follow the study's seed a secret one. Later processes are not seeded either."""
    os.environ.pop(SEED_VARIABLE, None)
    while _releases:
        _releases.pop()()


def _is_multiprocessing_worker() -> bool:
    return any(argument.startswith(("from multiprocessing.", "import sys; from multi")) for argument in sys.orig_argv)


def _seed_all() -> None:
    sys.meta_path.insert(0, _Finder())
    for name in _MODULES:
        if name in sys.modules:
            _seed(sys.modules[name])


def _seed(module: ModuleType) -> None:
    if SEED_VARIABLE not in os.environ:
        return

    seed = int(os.environ[SEED_VARIABLE])
    if module.__name__ == "torch":
        module.manual_seed(seed)
        _releases.append(functools.partial(_release_torch, module, seed))
    else:
        module.seed(seed)
        _releases.append(_SeedWatch(module).release)


def _release_torch(torch: ModuleType, study_seed: int) -> None:
    if torch.initial_seed() == study_seed:
        torch.manual_seed(random.SystemRandom().getrandbits(63))


class _SeedWatch:
    """Notices whether the script seeds Python's or NumPy's generator itself, which neither of them records."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._has_study_seed = True
        self._saved_states: set[str] = set()
        """The states that follow the study's seed. A library may seed the generator, and then return to one."""

        getter, setter = _STATE_FUNCTIONS[module.__name__]
        self._originals = {name: getattr(module, name) for name in ("seed", getter, setter)}
        self._follow("seed", self._on_seed)
        self._follow(getter, self._on_saved)
        self._follow(setter, self._on_restored)
        self._get_state = self._originals[getter]

    def release(self) -> None:
        vars(self._module).update(self._originals)
        if self._has_study_seed:
            self._module.seed()
        self._has_study_seed = False
        self._saved_states.clear()

    def _follow(self, name: str, listener: Callable[[], None]) -> None:
        original = self._originals[name]

        def function(*arguments: Any, **keywords: Any) -> Any:
            result = original(*arguments, **keywords)
            listener()
            return result

        function.__module__ = self._module.__name__  # so that it can be pickled
        function.__name__ = name
        function.__qualname__ = name
        setattr(self._module, name, function)

    def _on_seed(self) -> None:
        self._has_study_seed = False

    def _on_saved(self) -> None:
        if self._has_study_seed:
            self._saved_states.add(str(self._get_state()))

    def _on_restored(self) -> None:
        if self._saved_states:
            self._has_study_seed = str(self._get_state()) in self._saved_states
        else:
            self._has_study_seed = False


class _Finder:
    def find_spec(self, fullname: str, path: Sequence[str] | None, *_: object, **__: object) -> ModuleSpec | None:
        if fullname not in _MODULES:
            return None

        spec = PathFinder.find_spec(fullname, path)
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = _SeedingLoader(fullname, spec.loader.path)
        return spec


class _SeedingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _seed(module)
