package larder

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Applied says whether a write took effect.
type Applied string

const (
	// No means that the write was not applied, and never will be.
	No Applied = "NO"
	// Yes means that the write was applied.
	Yes Applied = "YES"
	// Unknown means that the write may have been applied, or may still be.
	Unknown Applied = "UNKNOWN"
)

// Reason names the cause of an error. Test for one with errors.Is. proto/larder/v1/cache.proto
// lists all reasons of the nodes.
type Reason string

func (r Reason) Error() string { return string(r) }

const (
	// ErrConditionFailed means that the condition of a write was false.
	ErrConditionFailed Reason = "CONDITION_FAILED"
	// ErrHeld means that another client holds the lock.
	ErrHeld Reason = "HELD"
	// ErrNotHeld means that the lock was lost.
	ErrNotHeld Reason = "NOT_HELD"
	// ErrNoRoom means that the keyspace is at its max memory, and cannot evict.
	ErrNoRoom Reason = "NO_ROOM"
	// ErrNoKeyspace means that the keyspace does not exist.
	ErrNoKeyspace Reason = "NO_KEYSPACE"
	// ErrWrongType means that the key holds a value of another type.
	ErrWrongType Reason = "WRONG_TYPE"
	// ErrCrossSlot means that the keyspace is spread, and the keys are in several hash slots.
	ErrCrossSlot Reason = "CROSS_SLOT"
	// ErrCompacted means that the cluster no longer has the changes that a watch needs.
	ErrCompacted Reason = "COMPACTED"
	// ErrOutcomeUnknown means that the write may have been applied.
	ErrOutcomeUnknown Reason = "OUTCOME_UNKNOWN"
	// ErrUnreachable means that no node replied in time, and nothing was applied.
	ErrUnreachable Reason = "UNREACHABLE"
	// ErrMaxWait means that another process has not loaded the key within [LoadOptions.MaxWait].
	ErrMaxWait Reason = "MAX_WAIT"
	// ErrLoadAborted means that the call has shared a load whose loader has panicked.
	ErrLoadAborted Reason = "LOAD_ABORTED"
	// ErrInvalid means that a setting or an argument is invalid, and nothing was sent.
	ErrInvalid Reason = "INVALID"

	errSessionExpired Reason = "SESSION_EXPIRED"
)

// Error is the type of the errors of a [Client].
type Error struct {
	Code    codes.Code
	Reason  Reason
	Applied Applied // always No for a read
	Message string

	cause      error
	fromNode   bool
	wasSent    bool
	retryAfter time.Duration
	// sessionExpired marks an unknown outcome whose last attempt found no session.
	sessionExpired bool
}

func (e *Error) Error() string {
	return fmt.Sprintf("larder: %s (%v, %s, applied: %s)", e.Message, e.Code, e.Reason, e.Applied)
}

// Is reports whether the target is the error's [Reason].
func (e *Error) Is(target error) bool { return target == error(e.Reason) }

// Unwrap returns the error of the context, if the context has ended the call.
func (e *Error) Unwrap() error { return e.cause }

// WasApplied reports whether the write that returned err took effect.
func WasApplied(err error) Applied {
	var failure *Error
	switch {
	case err == nil:
		return Yes
	case errors.As(err, &failure):
		return failure.Applied
	}
	return Unknown
}

func invalid(format string, values ...any) *Error {
	message := fmt.Sprintf(format, values...)
	return &Error{Code: codes.InvalidArgument, Reason: ErrInvalid, Applied: No, Message: message}
}

// interrupted returns the error of a wait that its context or Close has ended.
func interrupted(ctx context.Context, wait string) *Error {
	failure := &Error{
		Code: status.FromContextError(ctx.Err()).Code(), Reason: ErrUnreachable, Applied: No,
		Message: fmt.Sprintf("%s has ended: %v", wait, context.Cause(ctx)),
	}
	if context.Cause(ctx) != errClosed {
		failure.cause = ctx.Err()
	}
	return failure
}

// withCause returns the error with which retries end. It copies err, which callers may share.
func withCause(ctx context.Context, err error) error {
	var failure *Error
	if !errors.As(err, &failure) || !failure.isTransient() || failure.Code == codes.Canceled {
		return err
	}
	ended := *failure
	ended.cause = cmp.Or(ctx.Err(), context.DeadlineExceeded)
	return &ended
}

// classify returns what the error of one attempt proves. No status code proves that a write was not
// applied, because gRPC and proxies use the same codes. Only a node's ErrorInfo does.
func classify(err error, mayBeApplied bool) *Error {
	reply := status.Convert(err)
	failure := &Error{
		Code: reply.Code(), Reason: ErrUnreachable, Applied: No, Message: reply.Message(),
	}
	if mayBeApplied {
		failure.Applied = Unknown
	}
	for _, detail := range reply.Details() {
		switch detail := detail.(type) {
		case *errdetails.RetryInfo:
			failure.retryAfter = detail.GetRetryDelay().AsDuration()
		case *errdetails.ErrorInfo:
			if detail.Domain != "larder" {
				continue
			}
			failure.fromNode, failure.Reason = true, Reason(detail.Reason)
			applied := Applied(detail.Metadata["applied"])
			if mayBeApplied && (applied == No || applied == Yes) {
				failure.Applied = applied
			}
		}
	}
	// The node speaks of a write that only the client cares about, such as that of a new session.
	if !mayBeApplied && failure.Reason == ErrOutcomeUnknown {
		failure.Reason, failure.Message = ErrUnreachable, "the cluster has not replied in time"
	}
	return failure
}

// wrongPort explains an UNIMPLEMENTED without an ErrorInfo. A peer port sends it with no message.
func wrongPort(server net.Addr, message string) string {
	if message != "" {
		message = " (" + message + ")"
	}
	return fmt.Sprintf("%v does not have the method%s, so it may be a node's peer port or another "+
		"gRPC server; use the client port of a Larder node (7400 by default)", server, message)
}

// isTransient reports whether another attempt can succeed.
func (e *Error) isTransient() bool {
	switch e.Code {
	case codes.Unavailable, codes.Unknown, codes.Internal, codes.Canceled, codes.DeadlineExceeded:
		return e.Applied != Yes
	case codes.ResourceExhausted:
		// A full keyspace has this code too, but waiting frees no memory.
		return e.Reason == "RESOURCE_EXHAUSTED" || e.Reason == "TOO_MANY"
	}
	return false
}

func isTransient(err error) bool {
	var failure *Error
	return errors.As(err, &failure) && failure.isTransient()
}

// isOutcome reports whether the session stores this error as the result of the write. Only such an
// error also describes the earlier attempts.
func (e *Error) isOutcome() bool {
	switch e.Reason {
	case ErrConditionFailed, ErrHeld, ErrNotHeld, ErrNoRoom, ErrWrongType, "HASH_TOO_LARGE",
		"NOT_A_NUMBER", "OUT_OF_RANGE", "ANSWER_TOO_LARGE":
		return true
	}
	return e.Applied == Yes
}

// outcomeUnknown returns the error of a write of which an attempt may have been applied.
func outcomeUnknown(last *Error) *Error {
	message := last.Message
	if last.Reason != ErrOutcomeUnknown {
		message = "the outcome of the write is unknown; read the key before writing again; " +
			"the last attempt ended with: " + message
	}
	return &Error{
		Code: codes.Unknown, Reason: ErrOutcomeUnknown, Applied: Unknown, Message: message,
		cause: last.cause, sessionExpired: last.Reason == errSessionExpired,
	}
}
