"""What a column's name suggests about its values. The patterns match the result of ``name_words``."""

import re

_WORD = re.compile(r"[^\W_]+")
_CAMEL_CASE_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])")
_PERSON = "patient|customer|client|subject|person|user|member|account|employee|participant|passenger|borrower"
_KEY = "id|key|no|nr|nbr|num|number|ref"
PERSON_NAME = re.compile(
    rf"({_PERSON}) ?({_KEY}|name|code)?|(first|last|full|sur) ?name|name|id|(.* )?(ssn|iban|mrn|uuid|guid|pid|seqn)"
    rf"|(pat|pt|u?subj|cust|emp) ?({_KEY})|.* ({_PERSON}) (id|key)|id ({_PERSON})"
    rf"|({_PERSON}) ?(uid|hash|identifier|pseudonym)|patienten ?(id|nr|nummer)|pseudonym|eid|nhs (no|number)"
    r"|uniquepid"
)
KEY_NAME = re.compile(
    rf"(.* )?({_KEY}|identifier|phone|telephone|e ?mail|address)|id .*|\w*nummer|row|unnamed \d+"
    r"|\w*(stay|visit|encounter|admission)id"
)
CLINICAL_CODE_NAME = re.compile(
    r"(?!dx$)((primary|principal|main|secondary|admission|admitting|discharge|ms) )?"
    r"(icd|diag|diagnosis|dx|drg|cpt)[ \d]*(code)?|icd.* (code|cd)[ \d]*|procedure code"
)


def name_words(name: str) -> str:
    """Return a name as lowercase words: ``patientID`` and ``patient_id`` both become ``patient id``."""
    spaced = _CAMEL_CASE_BOUNDARY.sub(" ", name)
    words = _WORD.findall(spaced.casefold())
    return " ".join(words)


def is_person_key(name: str) -> bool:
    """Return whether a column's name suggests a key that stands for one person, which a person's name does not."""
    words = name_words(name)
    return PERSON_NAME.fullmatch(words) is not None and not words.endswith("name")
