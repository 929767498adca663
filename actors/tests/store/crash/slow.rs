//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_batch_is_stored_once_while_the_engine_is_killed_again_and_again() {
    const BATCHES: u64 = 600;
    const KILLS: u64 = 8;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (report, mut outcomes) = kit::reports();
    let config = Config { rows_max: 2_000, age_max: Duration::from_millis(5), ..Config::default() };
    let writer = Writer::start(store.clone(), config, noop_before_insert(), report, || ()).await;
    let budget = Budget::new(8 << 20);
    let handle = writer.handle();
    let feeding = tokio::spawn({
        let budget = budget.clone();
        async move {
            for seq in 0..BATCHES {
                // Every tenth batch spans two partitions.
                let second = if seq % 10 == 0 { NEW_YEAR + 3599 } else { NEW_YEAR };
                let seconds: Vec<_> = (0..200).map(|row| second + row % 2).collect();
                handle.write(kit::labeled(&budget, seq, &seconds, seq % 7 == 0).await).await.unwrap();
                if seq % 4 == 0 {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        }
    });
    let mut rng = Random::new(20_260_101);
    for _ in 0..KILLS {
        // Kill it within the first few inserts after the restart: before, during or between them.
        tokio::time::sleep(Duration::from_micros(rng.below(400_000))).await;
        let victim = kit::process(&engine).await;
        kit::signal(Signal::KILL, victim);
        engine.process().wait_for(|now| *now != Some(victim)).await.unwrap();
    }
    feeding.await.unwrap();
    for _ in 0..BATCHES {
        let outcome = tokio::time::timeout(kit::TEST_TIMEOUT, outcomes.recv()).await.unwrap().unwrap();
        assert!(matches!(outcome, Outcome::Committed(_)), "{outcome:?}");
    }
    let expected: Vec<_> = (0..BATCHES).map(|seq| (seq, 200)).collect();
    assert_eq!(kit::rows_per_batch(&store, &NETWORK_MAP_1S).await.into_iter().collect::<Vec<_>>(), expected);
    writer.stop().await;
    engine.stop().await;
}
