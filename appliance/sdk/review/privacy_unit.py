"""Whom a private study's epsilon protects at the reviewing site."""

from appliance.common.ids import NodeName
from appliance.sdk.views.studies import StudyDetails


def name_unit(details: StudyDetails, site: NodeName) -> str:
    """Return the noun for a site's privacy unit."""
    return details.privacy_units.get(site, "unit" if details.study.is_private_script else "row")


def describe_reach(details: StudyDetails, site: NodeName) -> str:
    """Return how well a site's privacy unit protects a person."""
    unit = name_unit(details, site)
    guarantee = details.view.guarantee
    known = () if guarantee is None else (guarantee.units or {}).get(site, ())
    if other := [each for each in known if each != unit]:
        return f"This study protects each {unit} at this site, but earlier ones protected each {other[0]} instead."

    match unit:
        case "person":
            return "That covers all records of one id at this site."
        case "unit":
            return "This site has not declared its unit, with id or privacy_unit in node.toml."
        case "row":
            return "A person with several rows is protected less."
        case _:
            return "A person with several of them is protected less."
