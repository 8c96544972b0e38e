-- claim_fair_sliced · differs from the order of contract §6 · the indexes of claim_limited
-- Like claim_fair, under a strict or per-key rate limit.
WITH {marks},
{admit_sliced},
{rank_fair},
{busy},
room AS MATERIALIZED (
  SELECT jsonb_object_agg(k.key, {rate_room}) AS keys FROM candidate AS k WHERE k.rank = 1 AND %(is_per_key)s::boolean
),
allowed AS (
  SELECT c.* FROM candidate AS c WHERE c.rank <= COALESCE(((SELECT keys FROM room) ->> c.key)::bigint, c.rank)
),
{pick_turns},
{lease},
charged AS (SELECT c.key FROM candidate AS c WHERE c.id = ANY (ARRAY (SELECT p.id FROM picked AS p))),
{debit_sliced},
{fair_result}
