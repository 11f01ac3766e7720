"""A reader who gives the shown figures of a result to an integer solver, to find the counts that the result hides.

A count is determined if all solutions agree on it. To stay quick, a curve's solver looks only near the true counts,
which can make a count seem determined, but never undetermined.
"""

import math
from collections import defaultdict
from decimal import Decimal

import numpy as np
from scipy.optimize import Bounds, LinearConstraint, milp

NEAR = 3


class Program:
    """Linear constraints on integers. An expression is a dictionary of coefficients, by the variables' indices."""

    def __init__(self):
        self.truth, self.bounds, self.constraints, self.secrets = [], [], [], {}

    def variable(self, truth, low=0, high=10_000):
        self.truth.append(truth)
        self.bounds.append((low, high))
        return {len(self.truth) - 1: 1}

    def value(self, expression, solution):
        return sum(solution[index] * factor for index, factor in expression.items())

    def require(self, expression, low=-np.inf, high=np.inf):
        assert low - 1e-6 <= self.value(expression, self.truth) <= high + 1e-6, "a shown figure is wrong"
        self.constraints.append((expression, low, high))

    def read_count(self, name, expression, shown):
        if isinstance(shown, int):
            self.require(expression, shown, shown)
            return
        self.require(expression, *((0, 9) if shown == "<10" else (0, np.inf)))
        self.secrets[name] = expression

    def solve(self, *further):
        constraints = [*self.constraints, *further]
        matrix = np.zeros((len(constraints), len(self.truth)))
        for row, (expression, _, _) in zip(matrix, constraints, strict=True):
            row[list(expression)] = list(expression.values())
        _, lows, highs = zip(*constraints, strict=True)
        result = milp(
            np.zeros(len(self.truth)),
            constraints=LinearConstraint(matrix, lows, highs),
            integrality=1,
            bounds=Bounds(*zip(*self.bounds, strict=True)),
        )
        return None if result.x is None else result.x.round()

    def determined(self):
        """Yield the names of the secrets that have the same value in all solutions."""
        solutions = []
        for name, secret in self.secrets.items():
            truth = self.value(secret, self.truth)
            if any(self.value(secret, solution) != truth for solution in solutions):
                continue
            other = self.solve((secret, truth + 1, np.inf))
            if other is None:
                other = self.solve((secret, -np.inf, truth - 1))
            if other is None:
                yield name
            else:
                solutions.append(other)


def total(*terms):
    """Add expressions, each of which may be a pair of a factor and an expression."""
    result = defaultdict(float)
    for term in terms:
        factor, expression = term if isinstance(term, tuple) else (1, term)
        for index, coefficient in expression.items():
            result[index] += factor * coefficient
    return dict(result)


def half_unit(*figures):
    """Return half of the last digit of the most precise of some figures, which are rounded alike."""
    exponents = [Decimal(repr(figure)).normalize().as_tuple().exponent for figure in figures if figure]
    return 10.0 ** min([*exponents, 0]) / 2


def read_summary(rows, frame, by, values):
    """Model a summary of categories and of small integers. The unknowns are the rows of each value in each group.

    ``values`` has each column's number of values, which begin at 0.
    """
    program = Program()
    groups = {f"{by}={code}": frame[frame[by] == code] for code in sorted(set(frame[by]))}
    sizes = {group: program.variable(len(part)) for group, part in groups.items()}
    cells = {}
    for name in {row["variable"] for row in rows} - {"rows"}:
        for group, part in groups.items():
            for value in range(values[name]):
                cells[name, group, value] = program.variable(int((part[name] == value).sum()))
            cells[name, group, None] = program.variable(int(part[name].isna().sum()))
            own = [cell for key, cell in cells.items() if key[:2] == (name, group)]
            program.require(total(*own, (-1, sizes[group])), 0, 0)

    for row in rows:
        name, group, level = row["variable"], row["group"], row["level"]
        members = list(groups) if group == "all" else [group]
        size = total(*(sizes[member] for member in members))
        if name == "rows":
            program.read_count(("rows", group), size, row["count"])
            continue

        own = [(key[2], cell) for key, cell in cells.items() if key[0] == name and key[1] in members]
        missing = total(*(cell for value, cell in own if value is None))
        program.read_count((name, group, "missing"), missing, row["missing"])
        counted = [(value, cell) for value, cell in own if value is not None and level in (None, str(value))]
        count = total(*(cell for _, cell in counted))
        program.read_count((name, group, level), count, row["count"])
        if row["percent"] is not None:
            _read_ratio(program, total((100, count)), size, row["percent"], half_unit(row["percent"]))
        if row["mean"] is not None:
            _read_moments(program, counted, row["mean"], row["sd"])
    return program


def _read_moments(program, cells, mean, sd):
    error = max(half_unit(mean, sd), 1e-8)
    count = total(*(cell for _, cell in cells))
    _read_ratio(program, total(*cells), count, mean, error)

    # Around the true mean, the sum of squares is linear.
    center = program.value(total(*cells), program.truth) / program.value(count, program.truth)
    squares = total(*(((value - center) ** 2, cell) for value, cell in cells))
    low, high = max(sd - error, 0) ** 2, (sd + error) ** 2
    program.require(total(squares, (-low, count)), low=-low)
    program.require(total(squares, (-high, count)), high=-high)


def _read_ratio(program, numerator, denominator, shown, error):
    # The factor lifts the distance of two fractions above the solver's tolerance.
    program.require(total((1e3, numerator), (-1e3 * (shown - error), denominator)), low=0)
    program.require(total((1e3, numerator), (-1e3 * (shown + error), denominator)), high=0)


def read_curve(rows, frame, steps):
    """Model one curve whose times are whole steps. The unknowns are the rows before and after each step's events."""
    program = Program()
    entering, surviving, log_survival, greenwood = {}, {}, {0: {}}, {0: {}}
    for step in range(1, steps + 2):
        at_risk = int((frame.time >= step).sum())
        events = int(frame.dead[frame.time == step].sum())
        entering[step], log_before, inverse_before = _one_of(program, at_risk)
        surviving[step], log_after, inverse_after = _one_of(program, at_risk - events)
        log_survival[step] = total(log_survival[step - 1], log_after, (-1, log_before))
        greenwood[step] = total(greenwood[step - 1], inverse_after, (-1, inverse_before))

    events = {step: total(entering[step], (-1, surviving[step])) for step in range(1, steps + 1)}
    censored = {step: total(surviving[step], (-1, entering[step + 1])) for step in events}
    for count in (*events.values(), *censored.values()):
        program.require(count, low=0)
    program.require(entering[1], rows[0]["at_risk"], rows[0]["at_risk"])

    is_merged = rows[0]["censored"] is None
    points = [row for row in rows[1:] if row["survival"]]
    error = max(half_unit(*(row[key] for row in points for key in ("survival", "std_error"))), 1e-8)
    if median := rows[0].get("median"):
        program.require(log_survival[int(median)], high=math.log(0.5))
        program.require(log_survival[int(median) - 1], low=math.log(0.5))

    secrets = {}
    first = 1
    for row in rows[1:]:
        step = int(row["time"])
        if isinstance(row["at_risk"], int):
            below, above = (5, 4) if is_merged else (0, 0)
            program.require(entering[step], row["at_risk"] - below, row["at_risk"] + above)
        if row not in points:
            continue

        survival, std_error = row["survival"], row["std_error"]
        _read_between(program, log_survival[step], math.log(survival - error), math.log(survival + error))
        true_survival = math.exp(program.value(log_survival[step], program.truth))
        low, high = max(std_error - error, 0) / true_survival, (std_error + error) / true_survival
        _read_between(program, greenwood[step], low**2, high**2)

        merged = range(first, step + 1)
        if isinstance(row["events"], int):
            program.require(total(*(events[each] for each in merged)), row["events"], row["events"])
        secrets["censored until", step] = total(*(censored[each] for each in merged))
        secrets |= {("events", each): events[each] for each in merged}
        secrets |= {("censored", each): censored[each] for each in merged}
        first = step + 1

    program.secrets = {name: each for name, each in secrets.items() if 0 < program.value(each, program.truth) < 10}
    return program


def _one_of(program, truth):
    """Return a count near the truth, its logarithm and its inverse, as sums over one flag for each value."""
    values = range(max(truth - NEAR, 1), max(truth, 1) + NEAR + 1)
    flags = {value: program.variable(int(value == max(truth, 1)), high=1) for value in values}
    program.require(total(*flags.values()), 1, 1)
    functions = (float, math.log, lambda value: 1 / value)
    return [total(*((function(value), flag) for value, flag in flags.items())) for function in functions]


def _read_between(program, expression, low, high):
    program.require(total((1e3, expression)), 1e3 * low, 1e3 * high)
