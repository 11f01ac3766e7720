"""The warning that asks a site to declare who its table's rows are about."""

from collections.abc import Sequence


def undeclared_id_warning(dataset: str, candidates: Sequence[str] = ()) -> str:
    guess = f" It could be {' or '.join(candidates)}." if candidates else ""
    return (
        f"no identifier is declared, so the minimum counts may protect no person who has several rows.{guess} "
        f'Under [data.{dataset}] in node.toml, set id = "COLUMN", or id = false if each row is another person.'
    )
