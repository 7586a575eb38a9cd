"""One list of scenarios for the Rust, Python and Go client libraries, against real nodes.

    scenarios.py [--long] [--only SCENARIO]... NAME=COMMAND...

Each COMMAND starts a driver: a program that translates lines into calls of one library. All drivers
run at the same time against the same cluster, each with its own keys. For example:

    scenarios.py "python=python3 python_driver.py blocking" \
        "asyncio=python3 python_driver.py asyncio"

# The protocol

A driver reads one command per line from stdin, and writes and flushes one reply per command to
stdout. It exits with 0 at the end of stdin. Words are ASCII, and separated by one space. A line can
have 8 MiB. A reply is one of:

    ok [WORD...]
    error APPLIED REASON [MESSAGE...]

APPLIED is NO, YES or UNKNOWN, as the library's error reports it. REASON is the node's reason, such
as CONDITION_FAILED, or any word if no node has replied. A driver has no retry logic of its own.

`connect` comes first. The library finds the cluster in the environment variables LARDER_ENDPOINTS
(`host:port,...`, where a host can be a DNS name), LARDER_KEYS_DIR, LARDER_TLS_NAME and
LARDER_TOKEN. Every write uses the library's exactly-once session.

    connect KEYSPACE TIMEOUT_MS IDLE_MS   ok. Replaces the client. TIMEOUT_MS is the timeout of each
                                          call, and IDLE_MS the idle time of its session.
    get KEY                               ok VALUE, or only ok if the key is missing
    set KEY VALUE                         ok
    create KEY VALUE                      ok. A set if the key is absent, or CONDITION_FAILED.
    delete KEY                            ok true|false: whether the key existed
    incr KEY                              ok SUM. Adds 1.
    set-many VALUE KEY...                 ok. One batch of sets. Any failed set is the error.
    get-many KEY...                       ok VALUE... One batch of gets; `-` for a missing key.
    swap KEY OLD NEW                      ok true|false. A transaction: sets NEW if it finds OLD.
    scan PREFIX                           ok KEY...

Threads (or tasks) that share the client increment one key in a loop, also after errors:

    count-start KEY THREADS               ok
    count-progress                        ok SUCCEEDED: the number of increments so far
    count-stop                            ok SUCCEEDED DISTINCT FAILED. Waits for the threads.
                                          DISTINCT is the number of different sums returned.

A driver holds at most one lock for each NAME:

    lock NAME TTL_MS WAIT_MS              ok TOKEN, or HELD once WAIT_MS (also 0) have passed
    lock-cancel NAME TTL_MS AFTER_MS      ok. Waits for a lock that another client holds, and
                                          cancels the call after AFTER_MS: by its context, task or
                                          future. A blocking library uses its wait limit instead.
    lock-lost NAME                        ok true|false: whether the library has reported the loss
    lock-set NAME KEY VALUE               ok true|false. A transaction: if the lock is held, set.
    unlock NAME                           ok, or NOT_HELD

A driver has at most one watch, which it reads in the background:

    watch PREFIX                          ok, once the watch has begun. Replaces the earlier watch.
    watch-values                          ok VALUE... All changes so far, in order; `-` for a
                                          deletion. Or the error that has ended the watch.

Stampede protection:

    load KEY VALUE THREADS LOAD_MS        ok LOADS VALUE... Each thread calls get_or_load once. The
                                          loader sleeps for LOAD_MS, and returns VALUE. LOADS counts
                                          its calls. Then follows the result of each thread.
    load-fail KEY                         ok. Calls get_or_load with a loader that fails, a lease of
                                          10 minutes, and expects the loader's error.
"""
