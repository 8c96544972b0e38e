"""Where a job's data is stored. The tables of encryption and erasure rely on these markers being found."""

import pytest

from django_belay.testing import override_belay, simulated_time
from tests.integration import markers

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.release]

#: Only a digest of each is ever stored.
DIGESTS = {"serial-key", "rate-key", "message-key"}


def test_a_dump_has_the_marker_of_every_place():
    with override_belay(**markers.SETTINGS), simulated_time():
        markers.store_markers()
        assert markers.find_markers().keys() == markers.marked - DIGESTS
