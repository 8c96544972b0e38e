-- claim_limited_sliced · contract §6 · the indexes of claim_limited
-- Like claim_limited, under a strict rate limit.
WITH {marks},
{admit_sliced},
{pick},
{lease},
charged AS (SELECT '' AS key FROM picked),
{debit_sliced},
{limited_result}
