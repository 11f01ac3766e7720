"""The digests that each study had when somebody at this site last viewed it.

The reviewer often can't write next to the approvals, and is not the user who approves. The node therefore writes this
record, in its state directory. The record can only prevent an approval, and never grants one.
"""

from pathlib import Path

import msgspec

from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.sdk.views.studies import Review
from appliance.system.files import read_if_exists, write_atomically

REVIEWS_FILE = "reviews.json"
_decoder = msgspec.json.Decoder(dict[StudyName, Review])


def read_reviews(state: Path) -> dict[StudyName, Review]:
    """Return the reviews by study name, including the reviews of deleted studies. Raises OperatorError."""
    path = state / REVIEWS_FILE
    content = read_if_exists(path)
    if content is None:
        return {}

    try:
        return _decoder.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise OperatorError(f"{path} is damaged", remedy="remove it, and review the studies again") from None


def write_review(state: Path, name: StudyName, review: Review) -> None:
    """Replace the review for a name. Raises OperatorError."""
    reviews = read_reviews(state)
    if reviews.get(name) != review:
        reviews[name] = review
        write_reviews(state, reviews)


def write_reviews(state: Path, reviews: dict[StudyName, Review]) -> None:
    """Replace all reviews. Raises OperatorError."""
    write_atomically(state / REVIEWS_FILE, msgspec.json.encode(reviews))
