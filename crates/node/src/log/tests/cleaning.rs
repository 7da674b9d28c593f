//! Tests of segment reclamation: purging frees disk space, even if a quiet group pins old segments.

use futures::future::join_all;

use super::*;

/// Sleeps long enough for the writer to finish its idle work.
async fn wait_until_idle() {
    tokio::time::sleep(Duration::from_secs(5)).await;
}

#[tokio::test(start_paused = true)]
async fn purging_frees_disk_space() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let group = log.group(GROUP);
    group.save_vote(ballot(1, 2)).await.unwrap();
    append(&group, (0..500).map(|index| entry(1, index, 60)).collect()).await.unwrap();
    assert!(log.usage().segments > 20);
    group.save_committed(EntryId::new(1, 499)).unwrap();
    group.purge(EntryId::new(1, 480)).unwrap();
    wait_until_idle().await;
    let usage = log.usage();
    assert!(usage.segments <= 3, "{usage:?}");
    assert!(memory.paths().len() <= 4, "{:?}", memory.paths());
    let before = contents(&log).await;
    assert_eq!(before[0].1.vote, Some(ballot(1, 2)), "the vote survives the deletion of its segment");
    drop((log, group));
    memory.crash();
    let log = open(&memory).await.unwrap();
    assert_eq!(contents(&log).await, before);
    // Purge every entry, up to an index beyond the last one.
    log.group(GROUP).purge(EntryId::new(2, 1000)).unwrap();
    wait_until_idle().await;
    append(&log.group(GROUP), vec![entry(2, 1001, 5)]).await.unwrap();
    assert_eq!(all(&log.group(GROUP)).await, [entry(2, 1001, 5)]);
    memory.crash();
    let log = open(&memory).await.unwrap();
    assert_eq!(all(&log.group(GROUP)).await, [entry(2, 1001, 5)]);
}

#[tokio::test(start_paused = true)]
async fn quiet_group_does_not_pin_old_segments() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let (quiet, busy) = (log.group(GroupId(2)), log.group(GROUP));
    quiet.save_vote(ballot(7, 1)).await.unwrap();
    append(&quiet, (0..10).map(|index| entry(7, index, 20)).collect()).await.unwrap();
    for round in 0..100 {
        let from = round * 20;
        append(&busy, (from..from + 20).map(|index| entry(1, index, 60)).collect()).await.unwrap();
        busy.purge(EntryId::new(1, from + 10)).unwrap();
    }
    wait_until_idle().await;
    let usage = log.usage();
    assert!(usage.segments <= 8, "{usage:?}");
    let expected: Vec<Entry> = (0..10).map(|index| entry(7, index, 20)).collect();
    assert_eq!(all(&quiet).await, expected);
    let before = contents(&log).await;
    drop((log, quiet, busy));
    memory.crash();
    let log = open(&memory).await.unwrap();
    assert_eq!(contents(&log).await, before);
    assert_eq!(log.group(GroupId(2)).marks().vote, Some(ballot(7, 1)));
}

#[tokio::test(start_paused = true)]
async fn single_segment_log_continues_in_a_smaller_segment_on_a_full_disk() {
    let memory = MemoryDisk::new(1);
    let settings = LogSettings { segment_bytes: 32 << 10, ..small() };
    let log = Log::open(memory.mount().unwrap(), identity(), settings).await.unwrap();
    let group = log.group(GROUP);
    append(&group, vec![entry(1, 0, 500)]).await.unwrap();
    let used = memory.used();
    memory.set_faults(Faults { capacity: Some(used + 20_000), ..Faults::default() });
    for index in 1..200 {
        let appended = tokio::time::timeout(Duration::from_secs(60), append(&group, vec![entry(1, index, 500)])).await;
        assert!(matches!(appended, Ok(Ok(()))), "{index}: {appended:?}");
        if group.blocks_reclamation() {
            group.purge(EntryId::new(1, index)).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn purge_frees_space_while_the_writer_waits_for_it() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let group = log.group(GROUP);
    append(&group, (0..200).map(|index| entry(1, index, 60)).collect()).await.unwrap();
    let used = memory.used();
    memory.set_faults(Faults { capacity: Some(used), ..Faults::default() });
    let mut index = 200;
    let pending = loop {
        let mut next = Box::pin(append(&group, vec![entry(1, index, 60)]));
        match tokio::time::timeout(Duration::from_secs(60), &mut next).await {
            Ok(done) => done.unwrap(),
            Err(_) => break next,
        }
        index += 1;
    };
    assert!(group.blocks_reclamation() && !log.group(GroupId(2)).blocks_reclamation());
    group.purge(EntryId::new(1, 180)).unwrap();
    tokio::time::timeout(Duration::from_secs(60), pending)
        .await
        .expect("the purge freed enough space for the append")
        .unwrap();
    assert!(!group.blocks_reclamation());
    let expected: Vec<Entry> = (181..=index).map(|index| entry(1, index, 60)).collect();
    assert_eq!(all(&group).await, expected);
    drop((log, group));
    memory.crash();
    assert_eq!(all(&open(&memory).await.unwrap().group(GROUP)).await, expected);
}

#[tokio::test(start_paused = true)]
async fn writer_resumes_after_a_purge_wherever_it_stalled() {
    // Each iteration writes further into the last segment that fits on the disk, and finally past its end.
    for extra in 0..50 {
        let memory = MemoryDisk::new(extra);
        let log = open(&memory).await.unwrap();
        memory.set_faults(Faults { capacity: Some(4 * 2048 + 100), ..Faults::default() });
        let (quiet, busy) = ([2, 3].map(|id| log.group(GroupId(id))), log.group(GROUP));
        for group in &quiet {
            append(group, (0..3).map(|index| entry(1, index, 20)).collect()).await.unwrap();
        }
        append(&busy, (0..46).map(|index| entry(1, index, 60)).collect()).await.unwrap();
        for index in 46..46 + extra {
            busy.append(vec![entry(1, index, 4)], Box::new(|result| result.unwrap())).await.unwrap();
        }
        wait_until_idle().await;
        busy.purge(EntryId::new(1, 45)).unwrap();
        // The writer rewrites the quiet groups' entries from the oldest segment, as far as space allows.
        wait_until_idle().await;
        quiet.iter().for_each(|group| group.purge(EntryId::new(1, 2)).unwrap());
        let written = tokio::time::timeout(Duration::from_secs(60), busy.flush()).await;
        written.unwrap_or_else(|_| panic!("the writer is stuck with {extra} extra entries")).unwrap();
        let before = contents(&log).await;
        drop((log, quiet, busy));
        memory.crash();
        assert_eq!(contents(&open(&memory).await.unwrap()).await, before, "{extra} extra entries");
    }
}

#[tokio::test(start_paused = true)]
async fn full_log_can_reclaim_space_repeatedly() {
    for truncates in [false, true] {
        let (memory, segment_bytes) = (MemoryDisk::new(1), 32 << 10);
        let settings = LogSettings { segment_bytes, ..small() };
        let log = Log::open(memory.mount().unwrap(), identity(), settings).await.unwrap();
        let groups: Vec<GroupLog> = (1..=12).map(|id| log.group(GroupId(id))).collect();
        let append_all = |index| join_all(groups.iter().map(move |group| append(group, vec![entry(1, index, 500)])));
        let purge_all = |upto| groups.iter().for_each(|group| group.purge(EntryId::new(1, upto)).unwrap());
        let mut next = 0;
        while log.usage().segments < 4 {
            append_all(next).await.into_iter().for_each(Result::unwrap);
            next += 1;
        }
        wait_until_idle().await;
        // Leave less free space than one segment needs.
        let capacity = memory.used() + 30_000;
        memory.alter_faults(|faults| faults.capacity = Some(capacity));
        let mut pending = loop {
            let mut appended = Box::pin(append_all(next));
            match tokio::time::timeout(Duration::from_secs(60), &mut appended).await {
                Ok(done) => done.into_iter().for_each(Result::unwrap),
                Err(_) => break appended,
            }
            next += 1;
        };

        // The log frees its oldest segment, but another writer on the disk takes that space.
        let mut upto = 0;
        while groups.iter().any(GroupLog::blocks_reclamation) {
            purge_all(upto);
            upto += 1;
        }
        memory.alter_faults(|faults| faults.capacity = Some(capacity - u64::from(segment_bytes)));
        assert!(
            tokio::time::timeout(Duration::from_secs(60), &mut pending).await.is_err(),
            "the appends are still blocked"
        );

        if truncates {
            groups[0].truncate_after(Some(EntryId::new(1, next - 1))).unwrap();
        }
        purge_all(next - 1);
        let resume = async {
            pending.await.into_iter().for_each(Result::unwrap);
            groups[0].flush().await.unwrap();
        };
        let resumed = tokio::time::timeout(Duration::from_secs(60), resume).await;
        assert!(resumed.is_ok(), "the writer is stuck; with truncation: {truncates}");
        let before = contents(&log).await;
        drop((log, groups));
        memory.crash();
        assert_eq!(contents(&open(&memory).await.unwrap()).await, before);
    }
}

#[tokio::test(start_paused = true)]
async fn reads_succeed_while_segments_are_deleted() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let latency = Some((Duration::ZERO, Duration::from_millis(3)));
    memory.set_faults(Faults { latency, ..Faults::default() });
    let group = log.group(GROUP);
    let reader = tokio::spawn({
        let group = group.clone();
        async move {
            let mut seen = 0;
            while seen < 1000 {
                let entries = group.read(0..u64::MAX, 2000).await.unwrap();
                assert!(entries.iter().zip(entries.iter().skip(1)).all(|(a, b)| a.id.index.0 + 1 == b.id.index.0));
                assert!(entries.iter().all(|found| *found == entry(1, found.id.index.0, 40)));
                seen = seen.max(entries.last().map_or(0, |last| last.id.index.0));
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    });
    for round in 0..150 {
        let from = round * 10;
        append(&group, (from..from + 10).map(|index| entry(1, index, 40)).collect()).await.unwrap();
        if from >= 30 {
            group.purge(EntryId::new(1, from - 30)).unwrap();
        }
    }
    reader.await.unwrap();
}

fn has_text(memory: &MemoryDisk, text: &[u8]) -> bool {
    memory.paths().iter().any(|path| memory.bytes(path).windows(text.len()).any(|window| window == text))
}

#[tokio::test(start_paused = true)]
async fn rewrite_drops_purged_and_truncated_entries_and_keeps_the_others() {
    // The first log has one segment. The second has many, which are nearly all live.
    for live in [1, 100] {
        let memory = MemoryDisk::new(1);
        let log = open(&memory).await.unwrap();
        let group = log.group(GROUP);
        let secret = |index| Entry { payload: b"ann@example.org".to_vec().into(), ..entry(1, index, 0) };
        let kept = (1..=live).map(|index| entry(1, index, 60));
        append(&group, [secret(0)].into_iter().chain(kept).chain([secret(live + 1)]).collect()).await.unwrap();
        group.purge(EntryId::new(1, 0)).unwrap();
        group.truncate_after(Some(EntryId::new(1, live))).unwrap();
        wait_until_idle().await;
        assert!(has_text(&memory, b"ann@example.org"));

        let before = contents(&log).await;
        log.rewrite().await.unwrap();
        wait_until_idle().await;
        drop((log, group));
        memory.crash();
        assert!(!has_text(&memory, b"ann@example.org"));
        assert_eq!(contents(&open(&memory).await.unwrap()).await, before);
    }
}

#[tokio::test(start_paused = true)]
async fn rewrite_on_a_full_disk_blocks_no_append() {
    let memory = MemoryDisk::new(1);
    let log = open(&memory).await.unwrap();
    let (group, used) = (log.group(GROUP), memory.used());
    memory.alter_faults(|faults| faults.capacity = Some(used + 100));
    let rewrite = || tokio::time::timeout(Duration::from_secs(60), log.rewrite());
    assert!(rewrite().await.is_err());
    append(&group, vec![entry(1, 0, 5)]).await.unwrap();

    memory.alter_faults(|faults| faults.capacity = None);
    rewrite().await.unwrap().unwrap();
    assert_eq!(all(&group).await, [entry(1, 0, 5)]);
}
