package metaflow.java;

import java.lang.ref.WeakReference;
import java.util.concurrent.ForkJoinTask;
import java.util.concurrent.atomic.AtomicReferenceArray;

/**
 * The request of each task that waits to run. The table has a fixed size, takes no lock and keeps no task
 * alive. A task that it forgets has no request.
 */
final class Handoffs {
    private static final int SLOTS = 1 << 15;
    /** The number of slots in which one task can be. */
    private static final int WAYS = 4;
    private static final AtomicReferenceArray<Entry> TABLE = new AtomicReferenceArray<>(SLOTS);

    /** The count of an entry that lasts as long as its object. */
    private static final int BOUND = -1;

    static final class Entry extends WeakReference<Object> {
        final Request request;
        /** How many times the task is queued. */
        private final int count;

        private Entry(Object task, Request request, int count) {
            super(task);
            this.request = request;
            this.count = count;
        }
    }

    /** Gives an object a request for all of its runs. */
    static void bind(Object task, Request request) {
        TABLE.set(slot(task), new Entry(task, request, BOUND));
    }

    /** Gives a task a request for one run. A task that is queued for several requests at once gets none. */
    static void put(Object task, Request request) {
        // These are bound when they are created. A future's stage is queued by whoever completes the future.
        if (task == null || task instanceof ForkJoinTask) return;
        while (true) {
            int slot = slot(task);
            Entry known = TABLE.get(slot);
            boolean isQueued = known != null && known.refersTo(task);
            if (isQueued ? known.count == BOUND : request == null) return;
            Entry next = isQueued
                    ? new Entry(task, known.request == request ? request : null, known.count + 1)
                    : new Entry(task, request, 1);
            if (TABLE.compareAndSet(slot, known, next)) return;
        }
    }

    /** Returns the request of a task that is about to run. */
    static Request take(Object task) {
        if (task == null) return null;
        while (true) {
            int slot = slot(task);
            Entry known = TABLE.get(slot);
            if (known == null || !known.refersTo(task)) return null;
            if (known.count == BOUND) return known.request;
            Entry next = known.count == 1 ? null : new Entry(task, known.request, known.count - 1);
            if (TABLE.compareAndSet(slot, known, next)) return known.request;
        }
    }

    /** Returns an object's entry, or null. */
    static Entry find(Object task) {
        Entry known = TABLE.get(slot(task));
        return known != null && known.refersTo(task) ? known : null;
    }

    /** The task's slot, or else the best one to put it in. */
    private static int slot(Object task) {
        int hash = System.identityHashCode(task);
        int first = hash & (SLOTS - WAYS);
        int free = -1;
        for (int slot = first; slot < first + WAYS; slot++) {
            Entry entry = TABLE.get(slot);
            if (entry != null && entry.refersTo(task)) return slot;
            if (free < 0 && (entry == null || isOutdated(entry))) free = slot;
        }
        return free < 0 ? hash & (SLOTS - 1) : free;
    }

    private static boolean isOutdated(Entry entry) {
        return entry.refersTo(null) || entry.request != null && !entry.request.isCurrent();
    }
}
