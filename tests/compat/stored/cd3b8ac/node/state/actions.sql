BEGIN TRANSACTION;
CREATE TABLE actions (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    at_unix_seconds REAL NOT NULL,
    ended_unix_seconds REAL,
    node TEXT NOT NULL,
    rule TEXT NOT NULL,
    target TEXT NOT NULL,
    what TEXT NOT NULL,
    why TEXT NOT NULL,
    proposal TEXT NOT NULL,
    precondition TEXT NOT NULL DEFAULT '',
    state TEXT NOT NULL,
    step TEXT NOT NULL DEFAULT '',
    outcome TEXT NOT NULL DEFAULT '',
    undo TEXT NOT NULL DEFAULT ''
);
INSERT INTO "actions" VALUES(1,1.79826169949365854269e+09,1.79826170979043602942e+09,'sample','thresholds','pool','set the eviction thresholds to 92/91 %','52.5% of 118 allocations failed at 98% use; eviction begins at 99 %, values of 36 KiB need 7.0 % above it','{"rule": "thresholds", "target": "pool", "action": {"kind": "SetThresholds", "high_percent": 92, "low_percent": 91}, "reason": "52.5% of 118 allocations failed at 98% use; eviction begins at 99 %, values of 36 KiB need 7.0 % above it", "severity": "warning", "group": "*", "urgent": false, "numbers": {"failed_share": 0.5254237288135594, "use": 0.984375, "need_percent": 7.03125, "high_percent": 99}, "expected": "allocations fail no more; some percent of the pool stay free for it", "verified_by": "the MetaService evicts at the new threshold; failed allocations in the next window", "direction": "lower", "id": 1, "dry_run": false}','pool 2 MiB, 98 % used, evicts at 99/98 %','done','','in force: the MetaService applied 92/91, according to its log','');
INSERT INTO "actions" VALUES(2,1.79826173152605843542e+09,1.7982617394820373058e+09,'sample','pool-small','pool','add a pool holder of 2 MiB on sample','the pool turns over 149.80 times an hour at a hit rate of 27%','{"rule": "pool-small", "target": "pool", "action": {"kind": "AddHolder", "node": "sample", "bytes": 2097152}, "reason": "the pool turns over 149.80 times an hour at a hit rate of 27%", "severity": "warning", "group": "*", "urgent": false, "numbers": {"turnovers_per_hour": 149.79733381279908, "hit_rate": 0.2680965147453083, "capacity_bytes": 2097152, "query_keys": 1119}, "expected": "a higher hit rate, fewer turnovers", "verified_by": "capacity grows by the holder''s size; the hit rate is compared after the window has passed", "direction": "grow", "id": 2, "dry_run": false}','pool 2 MiB, 93 % used, evicts at 92/91 %','done','','kvtier-pool-added-0 on sample holds 2 MiB; the pool has 4 MiB','');
CREATE INDEX actions_open ON actions (state) WHERE state IN ('under way', 'half done');
CREATE INDEX actions_target ON actions (target, id);
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('actions',2);
COMMIT;
PRAGMA user_version = 1;
