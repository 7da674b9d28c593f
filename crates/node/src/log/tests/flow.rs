//! Tests of the write path: ordering, group commit, backpressure and disk failures.

use super::*;

/// Sleeps long enough for the writer to preallocate the next segment and become idle.
async fn idle() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn groups_share_a_sync_and_callbacks_come_in_order() {
    let memory = MemoryDisk::new(1);
    let settings = LogSettings { segment_bytes: 1 << 20, ..small() };
    let log = Log::open(memory.mount().unwrap(), identity(), settings).await.unwrap();
    let latency = Some((Duration::from_millis(5), Duration::from_millis(5)));
    memory.set_faults(Faults { latency, ..Faults::default() });
    let order = Arc::new(Mutex::new(Vec::new()));
    let tasks: Vec<_> = (1..=16)
        .map(|id| {
            let (group, order) = (log.group(GroupId(id)), order.clone());
            tokio::spawn(async move {
                for index in 0..50 {
                    let (results, id) = (order.clone(), group.id());
                    let done = move |result: Result<(), LogError>| {
                        result.unwrap();
                        results.lock().unwrap().push((id, index));
                    };
                    group.append(vec![entry(1, index, 3)], Box::new(done)).await.unwrap();
                    if index % 10 == 0 {
                        let results = order.clone();
                        group.save_vote(ballot(index + 1, 1)).await.unwrap();
                        assert_eq!(group.marks().vote, Some(ballot(index + 1, 1)));
                        let results = results.lock().unwrap().contains(&(group.id(), index));
                        assert!(results, "appends before a vote are durable once the vote is");
                    }
                }
                group.flush().await.unwrap();
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    let order = order.lock().unwrap();
    assert_eq!(order.len(), 800);
    for id in 1..=16 {
        let of_group: Vec<u64> = order.iter().filter(|(group, _)| group.0 == id).map(|(_, index)| *index).collect();
        assert_eq!(of_group, (0..50).collect::<Vec<_>>());
    }
    let usage = log.usage();
    assert!(usage.syncs < 100, "{usage:?}");
}

#[tokio::test(start_paused = true)]
async fn interval_sync_happens_when_the_interval_ends() {
    let memory = MemoryDisk::new(1);
    let every = Duration::from_millis(10);
    let settings = LogSettings { segment_bytes: 1 << 20, sync_every: Some(every), ..small() };
    let log = Log::open(memory.mount().unwrap(), identity(), settings).await.unwrap();
    idle().await;
    let (group, before) = (log.group(GROUP), log.usage().syncs);
    for index in 0..100 {
        append(&group, vec![entry(1, index, 3)]).await.unwrap();
    }
    assert_eq!(log.usage().syncs, before, "appends do not wait for a sync");
    tokio::time::sleep(every + Duration::from_millis(1)).await;
    assert_eq!(log.usage().syncs, before + 1, "the timer syncs the log without another request");
    drop((log, group));
    memory.crash();
    let log = open(&memory).await.unwrap();
    assert_eq!(all(&log.group(GROUP)).await.len(), 100);
}

#[tokio::test(start_paused = true)]
async fn control_and_membership_entries_are_synced_despite_a_sync_interval() {
    // Two cases: any entry of the control group, and a membership entry of a shard.
    let voters = Entry { kind: EntryKind::Membership, ..entry(1, 0, 3) };
    for (id, change) in [(GroupId::CONTROL, entry(1, 0, 3)), (GroupId(2), voters)] {
        let memory = MemoryDisk::new(1);
        let settings = LogSettings { segment_bytes: 1 << 20, sync_every: Some(Duration::from_secs(60)), ..small() };
        let log = Log::open(memory.mount().unwrap(), identity(), settings).await.unwrap();
        idle().await;
        let (shard, changed, before) = (log.group(GROUP), log.group(id), log.usage().syncs);
        append(&shard, vec![entry(1, 0, 3)]).await.unwrap();
        assert_eq!(log.usage().syncs, before);
        append(&changed, vec![change]).await.unwrap();
        assert_eq!(log.usage().syncs, before + 1, "one sync covers the entry and all earlier writes");
        drop((log, shard, changed));
        memory.crash();
        let log = open(&memory).await.unwrap();
        assert_eq!([GROUP, id].map(|id| log.group(id).marks().last), [Some(EntryId::new(1, 0)); 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn append_waits_while_the_queue_is_full() {
    let memory = MemoryDisk::new(1);
    let settings = LogSettings { queue_bytes: 1000, ..small() };
    let log = Log::open(memory.mount().unwrap(), identity(), settings).await.unwrap();
    let latency = Some((Duration::from_millis(50), Duration::from_millis(50)));
    memory.set_faults(Faults { latency, ..Faults::default() });
    let group = log.group(GROUP);
    let start = tokio::time::Instant::now();
    let mut waited = vec![];
    for index in 0..4 {
        group.append(vec![entry(1, index, 450)], Box::new(|result| result.unwrap())).await.unwrap();
        waited.push(start.elapsed().as_millis());
    }
    assert!(waited[1] == 0 && waited[2] >= 50, "{waited:?}");
    // An entry larger than the whole queue is admitted once the queue is empty.
    append(&group, vec![entry(1, 4, 5000)]).await.unwrap();
    assert_eq!(all(&group).await.len(), 5);
}

#[tokio::test(start_paused = true)]
async fn failed_sync_is_never_retried() {
    for good in 0..4 {
        let memory = MemoryDisk::new(1);
        let log = open(&memory).await.unwrap();
        let group = log.group(GROUP);
        let mut failed = log.failed();
        idle().await;
        assert!(failed.borrow().is_none());
        memory.set_faults(Faults { sync_fails_after: Some(good), ..Faults::default() });
        let mut acknowledged = 0;
        let refused = loop {
            match append(&group, vec![entry(1, acknowledged, 10)]).await {
                Ok(()) => acknowledged += 1,
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, LogError::Disk { .. }), "{refused}");
        assert!(failed.wait_for(Option::is_some).await.is_ok());
        let syncs = memory.syncs();
        assert!(append(&group, vec![entry(1, acknowledged + 1, 10)]).await.is_err());
        assert!(group.save_vote(ballot(1, 1)).await.is_err());
        assert!(group.flush().await.is_err() && group.purge(EntryId::new(1, 0)).is_err());
        log.close().await;
        assert_eq!(memory.syncs(), syncs);
        memory.crash();
        let log = open(&memory).await.unwrap();
        assert_eq!(all(&log.group(GROUP)).await.len() as u64, acknowledged);
    }
}

#[tokio::test(start_paused = true)]
async fn reopened_log_ignores_cached_data_of_a_failed_sync() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    append(&log.group(GROUP), vec![entry(1, 0, 10)]).await.unwrap();
    memory.set_faults(Faults { sync_fails_after: Some(0), ..Faults::default() });
    append(&log.group(GROUP), vec![entry(1, 1, 10)]).await.unwrap_err();
    // Restart only the process. The page cache still shows the data that never reached the disk.
    memory.kill();
    let found = all(&open(&memory).await.unwrap().group(GROUP)).await;
    memory.crash();
    assert_eq!(all(&open(&memory).await.unwrap().group(GROUP)).await, found);
}

#[tokio::test(start_paused = true)]
async fn waiting_appends_receive_the_failure() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    idle().await;
    let latency = Some((Duration::from_millis(5), Duration::from_millis(5)));
    memory.set_faults(Faults { latency, sync_fails_after: Some(1), ..Faults::default() });
    let group = log.group(GROUP);
    let results = Arc::new(Mutex::new(Vec::new()));
    for index in 0..100 {
        let results = results.clone();
        let done = move |result: Result<(), LogError>| results.lock().unwrap().push(result.is_ok());
        if group.append(vec![entry(1, index, 100)], Box::new(done)).await.is_err() {
            break;
        }
        if index % 10 == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
    log.close().await;
    let results = results.lock().unwrap();
    let good = results.iter().take_while(|good| **good).count();
    assert!(good > 0 && results[good..].iter().all(|good| !good) && results.len() > good, "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn log_waits_for_space_on_a_full_disk_and_loses_nothing() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let full = Faults { capacity: Some(9000), ..Faults::default() };
    memory.set_faults(full.clone());
    let group = log.group(GROUP);
    let mut acknowledged = 0;
    let pending = loop {
        let mut next = Box::pin(append(&group, vec![entry(1, acknowledged, 100)]));
        match tokio::time::timeout(Duration::from_secs(60), &mut next).await {
            Ok(done) => done.unwrap(),
            Err(_) => break next,
        }
        acknowledged += 1;
    };
    assert!(acknowledged > 40);
    assert!(log.failed().borrow().is_none());
    memory.set_faults(Faults::default());
    pending.await.unwrap();
    acknowledged += 1;
    // Closing the log ends the wait for space with an error.
    memory.set_faults(full);
    let ended = append(&group, (0..100).map(|more| entry(1, acknowledged + more, 100)).collect());
    let (ended, ()) = tokio::join!(ended, log.close());
    assert!(ended.unwrap_err().to_string().contains("no space left"));
    drop((log, group));
    memory.set_faults(Faults::default());
    memory.crash();
    let log = open(&memory).await.unwrap();
    assert!(all(&log.group(GROUP)).await.len() as u64 >= acknowledged);
}

#[tokio::test(start_paused = true)]
async fn entry_larger_than_a_segment_waits_for_space() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let (group, segment) = (log.group(GROUP), small().segment_bytes);
    append(&group, vec![entry(1, 0, 10)]).await.unwrap();
    idle().await;
    // Leave space for a regular segment, but not for the large entry.
    let used = memory.used();
    memory.set_faults(Faults { capacity: Some(used + u64::from(segment)), ..Faults::default() });
    let mut long = Box::pin(append(&group, vec![entry(1, 1, 2 * segment as usize)]));
    assert!(tokio::time::timeout(Duration::from_secs(60), &mut long).await.is_err(), "the append waits for space");
    assert!(log.failed().borrow().is_none());
    assert_eq!(memory.used(), used, "the waiting append occupies no space");
    assert!(!memory.take_was_full(), "the log never filled the disk, even briefly");
    memory.set_faults(Faults::default());
    long.await.unwrap();
    append(&group, vec![entry(1, 2, 10)]).await.unwrap();
    let before = all(&group).await;
    drop((log, group));
    memory.crash();
    assert_eq!(before.len(), 3);
    assert_eq!(all(&open(&memory).await.unwrap().group(GROUP)).await, before);
}

#[tokio::test(start_paused = true)]
async fn sync_in_progress_counts_as_slow() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let long = Duration::from_secs(3);
    memory.set_faults(Faults { latency: Some((long, long)), ..Faults::default() });
    let group = log.group(GROUP);
    tokio::spawn(async move {
        for index in 0..10 {
            append(&group, vec![entry(1, index, 3)]).await.unwrap();
        }
    });
    let mut samples = Vec::new();
    for _ in 0..10 {
        tokio::time::sleep(caps::DISK_CHECK_INTERVAL).await;
        samples.push(log.slowest_sync() >= caps::SLOW_SYNC_THRESHOLD);
    }
    let is_mostly_slow = |samples: &[bool]| 2 * samples.iter().filter(|slow| **slow).count() > samples.len();
    assert!(samples.windows(caps::SLOW_SYNC_WINDOW_CHECKS as usize).any(is_mostly_slow), "{samples:?}");
}

#[tokio::test(start_paused = true)]
async fn corrupt_entry_found_by_a_read_fails_the_log() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let group = log.group(GROUP);
    append(&group, (0..20).map(|index| entry(1, index, 60)).collect()).await.unwrap();
    memory.corrupt("log/00000001.wal", |bytes| bytes[600] ^= 4);
    let error = group.read(0..20, usize::MAX).await.unwrap_err();
    assert!(matches!(error, LogError::Rotten { .. }), "{error}");
    assert!(log.failed().borrow().is_some());
    assert!(append(&group, vec![entry(1, 20, 1)]).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn idle_log_records_how_far_it_was_synced() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let group = log.group(GROUP);
    append(&group, vec![entry(1, 0, 100)]).await.unwrap();
    tokio::time::sleep(2 * caps::LOG_MARK_INTERVAL).await;
    let syncs = memory.syncs();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(memory.syncs(), syncs, "an idle log does not keep syncing");
    memory.corrupt("log/00000001.wal", |bytes| bytes[64 + 50] ^= 1);
    memory.kill();
    let refused = open(&memory).await.unwrap_err();
    assert!(matches!(refused, LogError::Rotten { offset: 64, .. }), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn writer_ends_when_the_last_handle_is_dropped() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let group = log.group(GROUP);
    group.append(vec![entry(1, 0, 9)], Box::new(|result| result.unwrap())).await.unwrap();
    drop((log, group));
    while memory.mount().is_err() {
        tokio::task::yield_now().await;
    }
    memory.kill();
    assert_eq!(all(&open(&memory).await.unwrap().group(GROUP)).await.len(), 1);
}
