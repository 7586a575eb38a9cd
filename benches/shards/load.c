// Redis clients for benches/shards/run. Each has one command under way at a time. `larder bench`
// cannot select a database, and knows neither queues nor sets.
//
// usage: load keys|queue|set DATABASE CLIENTS RANGE WRITE_PERCENT EVERY_MS SECONDS ADDRESS PORT...
//
// A client begins a command at most once in EVERY_MS, or without a pause if that is 0.
//
// Ten times a second it prints a line: the monotonic clock in seconds, and since the last line the
// replies, the errors, and the longest wait in milliseconds. It ends at SIGTERM, or after SECONDS.
// A client of a queue or a set first finishes its pair of commands, so their sizes stay the same.
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { MOST_CLIENTS = 1024, VALUE_BYTES = 1000, JOB_BYTES = 100, BUFFER_BYTES = 4096 };

struct client {
    double sent_at;
    // Whether it has its reply, and waits for the time of its next command.
    int pauses;
    // Whether the next command is the second one of a pair, and the member of that pair.
    int in_pair;
    long member;
    size_t received;
    char reply[BUFFER_BYTES];
};

static struct client clients[MOST_CLIENTS];
static struct pollfd sockets[MOST_CLIENTS];
static char letters[1 << 20];
static const char *mode;
static long range, write_percent;
static volatile sig_atomic_t stopping;

static void stop(int number) { stopping = number; }

static void fail(const char *what) {
    fprintf(stderr, "load: %s%s%s\n", what, errno ? ": " : "", errno ? strerror(errno) : "");
    exit(1);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

// Sends a command with a key, and with one more argument if `length` is not 0.
static void command(int n, const char *name, const char *key, const char *more, int length) {
    char text[BUFFER_BYTES];
    int size = sprintf(text, "*%d\r\n$%zu\r\n%s\r\n$%zu\r\n%s\r\n", length ? 3 : 2, strlen(name),
                       name, strlen(key), key);
    if (length) size += sprintf(text + size, "$%d\r\n%.*s\r\n", length, length, more);
    clients[n].sent_at = now();
    clients[n].received = 0;
    if (send(sockets[n].fd, text, size, MSG_NOSIGNAL) != size) fail("cannot send a command");
}

static void send_next(int n) {
    struct client *client = &clients[n];
    const char *value = letters + random() % (sizeof letters - VALUE_BYTES);
    char name[32];
    if (!client->in_pair) client->member = random() % range;
    int length = sprintf(name, "%012ld", client->member);
    if (!strcmp(mode, "keys")) {
        int writes = random() % 100 < write_percent;
        command(n, writes ? "SET" : "GET", name, value, writes ? VALUE_BYTES : 0);
        return;
    }
    if (!strcmp(mode, "set")) {
        command(n, client->in_pair ? "SADD" : "SREM", "set", name, length);
    } else {
        command(n, client->in_pair ? "LPOP" : "RPUSH", "queue", value,
                client->in_pair ? 0 : JOB_BYTES);
    }
    client->in_pair = !client->in_pair;
}

// Reads what has arrived, and returns whether the reply is complete: a line, or a string.
static int receive(int n) {
    struct client *client = &clients[n];
    errno = 0;
    ssize_t count = recv(sockets[n].fd, client->reply + client->received,
                         BUFFER_BYTES - 1 - client->received, 0);
    if (count <= 0) fail("a node has closed a connection");
    client->received += count;
    client->reply[client->received] = 0;
    const char *end = strchr(client->reply, '\n');
    if (!end) return 0;
    long length = client->reply[0] == '$' ? atol(client->reply + 1) : -1;
    return length < 0 || client->reply + client->received >= end + 1 + length + 2;
}

static void connect_client(int n, const char *host, const char *port, const char *database) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(port))};
    if (inet_pton(AF_INET, host, &address.sin_addr) != 1 || strncmp(host, "127.", 4))
        fail("the address is not one of the loopback interface");
    int fd = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    if (fd < 0 || connect(fd, (struct sockaddr *)&address, sizeof address)) fail("cannot connect");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    sockets[n] = (struct pollfd){.fd = fd, .events = POLLIN};
    command(n, "SELECT", database, NULL, 0);
    while (!receive(n)) continue;
    if (clients[n].reply[0] != '+') fail(clients[n].reply);
}

int main(int argc, char **argv) {
    if (argc < 10) fail("arguments are missing; see the beginning of benches/shards/load.c");
    int count = atoi(argv[3]), seconds = atoi(argv[7]);
    double every = atoi(argv[6]) / 1000.0;
    mode = argv[1], range = atol(argv[4]), write_percent = atol(argv[5]);
    if (count < 1 || count > MOST_CLIENTS || range < 1 || seconds < 1)
        fail("give 1 to 1,024 clients, and a range and seconds from 1");
    // This signal ends the process even if a node never replies.
    alarm(seconds);
    signal(SIGTERM, stop);
    for (size_t n = 0; n < sizeof letters; n++) letters[n] = '!' + random() % 94;
    for (int n = 0; n < count; n++) connect_client(n, argv[8], argv[9 + n % (argc - 9)], argv[2]);
    for (int n = 0; n < count; n++) send_next(n);

    long replies = 0, errors = 0, all_errors = 0;
    double longest = 0, printed_at = now();
    for (int active = count; active > 0;) {
        if (poll(sockets, count, every ? 1 : 20) < 0) continue;
        for (int n = 0; n < count; n++) {
            if (!sockets[n].revents || !receive(n)) continue;
            const char *reply = clients[n].reply;
            double waited = now() - clients[n].sent_at;
            if (waited > longest) longest = waited;
            // Every key exists, and the queue is never empty.
            if (reply[0] == '-' || !strncmp(reply, "$-1", 3)) {
                errors++;
                if (!all_errors++) fprintf(stderr, "load: the first bad reply: %s", reply);
            } else {
                replies++;
            }
            if (stopping && !clients[n].in_pair) {
                sockets[n].fd = -1;
                active--;
            } else {
                clients[n].pauses = 1;
            }
        }
        double time = now();
        for (int n = 0; n < count; n++) {
            if (!clients[n].pauses || time < clients[n].sent_at + every) continue;
            clients[n].pauses = 0;
            send_next(n);
        }
        if (now() - printed_at >= 0.1 || !active) {
            printed_at = now();
            printf("%.4f %ld %ld %.2f\n", printed_at, replies, errors, longest * 1000);
            replies = errors = 0, longest = 0;
        }
    }
    return 0;
}
