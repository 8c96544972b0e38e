-- claim_fair · differs from the order of contract §6 · the indexes of claim_limited
-- Like claim_partitioned, but the keys take turns (see rotation.py). The additional row also lists the ID, priority
-- and key hash of each job that could have been claimed, in the order of their turns, all candidates, and "front".
WITH {marks},
{admit},
{rank_fair},
{busy},
allowed AS (TABLE candidate),
{pick_turns},
{lease},
{debit_picked},
{fair_result}
