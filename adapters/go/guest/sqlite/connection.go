package sqlite

import (
	"context"
	"database/sql/driver"
	"errors"
	"log"
	"slices"
	"time"
)

const (
	// lockTimeout is the same as the host's.
	lockTimeout = 30 * time.Second
	// idleTimeout keeps waiting requests, such as event streams, from using up the container's connections.
	idleTimeout = 20 * time.Millisecond
)

var errRolledBack = errors.New("the transaction was rolled back, because the call that began it has ended")

// A connection stays in the pool of database/sql, but has a connection in the host only while it is in use.
type connection struct {
	driver   *Driver
	database *database
	host     hostConnection
	// settings are repeated on each new connection in the host.
	settings []statement
	idle     *time.Timer
	// hasTemporaryTables keeps the host's connection until the end of the call.
	hasTemporaryTables bool

	hasWriteLock bool
	// savepoints has the levels of the open transaction. That of BEGIN has the name "".
	savepoints []string
	// isRolledBack is set if the app still takes a transaction for open that disconnect has ended.
	isRolledBack bool
}

func (c *connection) ExecContext(ctx context.Context, script string, args []driver.NamedValue) (driver.Result, error) {
	instance.Lock()
	defer instance.Unlock()

	statements, _, err := c.runScript(ctx, script, args)
	if err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(statements, statement.changesRows) {
		return result{}, nil
	}

	// The write has succeeded, so a failure of this query must not fail Exec.
	_, counts, err := c.host.Execute("SELECT last_insert_rowid(), changes()", nil)
	if err != nil {
		return result{err: err}, nil
	}
	return result{id: counts[0][0].(int64), count: counts[0][1].(int64)}, nil
}

func (c *connection) QueryContext(ctx context.Context, script string, args []driver.NamedValue) (driver.Rows, error) {
	instance.Lock()
	defer instance.Unlock()

	statements, output, err := c.runScript(ctx, script, args)
	if err != nil || len(output.columns) == 0 {
		return &output, err
	}

	if c.database.schema == nil {
		if c.database.schema, err = loadSchema(c.host); err != nil {
			return nil, c.driver.newError("failed to read the schema, after the statement had run: " + err.Error())
		}
	}
	output.types = c.database.schema.columnTypes(statements[len(statements)-1], output.columns)
	return &output, nil
}

// runScript returns the script's statements and the rows of the last one.
func (c *connection) runScript(
	ctx context.Context, script string, args []driver.NamedValue,
) ([]statement, rows, error) {
	var output rows
	statements := split(script)
	arguments := arguments{all: args}
	for _, s := range statements {
		parameters, err := arguments.bind(s)
		if err == nil {
			output, err = c.run(ctx, s, parameters)
		}
		if err != nil {
			return nil, rows{}, err
		}
	}
	return statements, output, nil
}

func (c *connection) run(ctx context.Context, s statement, parameters []any) (output rows, err error) {
	if c.isRolledBack {
		if s.at(0) != "rollback" || s.hasKeyword("to") {
			return rows{}, errRolledBack
		}
		c.isRolledBack = false
		return rows{}, nil
	}
	// The host denies this hint, which SQLite ignores where it cannot map files.
	if s.at(0) == "pragma" && s.at(1) == "mmap_size" {
		return rows{}, nil
	}

	if s.needsWriteLock() {
		if err := c.lock(ctx); err != nil {
			return rows{}, err
		}
	}
	defer c.unlockOutsideTransaction()

	if err = c.connect(); err == nil {
		output.columns, output.values, err = c.host.Execute(s.text, parameters)
	}
	c.track(s, err == nil)
	c.resetIdleTimer()
	if err != nil {
		return rows{}, c.driver.newError(err.Error())
	}
	return output, nil
}

// track follows the state that the host does not expose.
func (c *connection) track(s statement, hasSucceeded bool) {
	keyword := s.at(0)
	if keyword == "create" || keyword == "alter" || keyword == "drop" || keyword == "rollback" {
		c.database.schema = nil
	}

	if keyword == "attach" || keyword == "create" && slices.Contains([]string{"temp", "temporary"}, s.at(1)) {
		c.hasTemporaryTables = true
	}

	level := len(c.savepoints) - 1
	for level >= 0 && c.savepoints[level] != s.last() {
		level--
	}
	switch {
	case keyword == "rollback" && !s.hasKeyword("to"):
		// It fails if SQLite has already rolled back.
		c.savepoints = nil
	case !hasSucceeded:
	case keyword == "commit" || keyword == "end":
		c.savepoints = nil
	case keyword == "begin":
		c.savepoints = []string{""}
	case keyword == "savepoint":
		c.savepoints = append(c.savepoints, s.last())
	case keyword == "release" && level >= 0:
		c.savepoints = c.savepoints[:level]
	case keyword == "rollback" && level >= 0:
		c.savepoints = c.savepoints[:level+1]
	case s.isConnectionSetting() && c.savepoints == nil:
		c.settings = slices.DeleteFunc(c.settings, func(earlier statement) bool { return earlier.at(1) == s.at(1) })
		c.settings = append(c.settings, s)
	}
}

// lock releases the instance's mutex while it waits.
func (c *connection) lock(ctx context.Context) error {
	if c.hasWriteLock {
		return nil
	}
	timeout := time.NewTimer(lockTimeout)
	defer timeout.Stop()

	var err error
	instance.Unlock()
	select {
	case c.database.writeLock <- struct{}{}:
	case <-ctx.Done():
		err = ctx.Err()
	case <-timeout.C:
		err = c.driver.newError("database is locked: another connection of this instance has an open transaction")
	}
	instance.Lock()
	c.hasWriteLock = err == nil
	return err
}

func (c *connection) unlockOutsideTransaction() {
	if c.hasWriteLock && len(c.savepoints) == 0 {
		c.hasWriteLock = false
		<-c.database.writeLock
	}
}

func (c *connection) connect() error {
	if c.host != nil {
		return nil
	}
	host, err := openHost(c.database.name)
	if err != nil {
		return err
	}

	for _, setting := range c.settings {
		if _, _, err := host.Execute(setting.text, nil); err != nil {
			host.Close()
			return err
		}
	}
	c.host = host
	instance.connected[c] = true
	return nil
}

func (c *connection) resetIdleTimer() {
	if c.idle != nil {
		c.idle.Reset(idleTimeout)
		return
	}
	c.idle = time.AfterFunc(idleTimeout, func() {
		instance.Lock()
		defer instance.Unlock()

		if len(c.savepoints) == 0 && !c.hasTemporaryTables {
			c.disconnect()
		}
	})
}

func (c *connection) disconnect() {
	if c.host == nil {
		return
	}
	c.host.Close()
	c.host = nil
	c.hasTemporaryTables = false
	delete(instance.connected, c)

	if len(c.savepoints) > 0 {
		log.Print("coracle: rolled back a transaction that was left open")
		c.savepoints = nil
		c.isRolledBack = true
		c.database.schema = nil
		c.unlockOutsideTransaction()
	}
}

func (c *connection) Close() error {
	instance.Lock()
	defer instance.Unlock()

	c.disconnect()
	return nil
}

// ResetSession discards a connection that was pooled after a bare BEGIN.
func (c *connection) ResetSession(context.Context) error {
	instance.Lock()
	defer instance.Unlock()

	if c.isRolledBack {
		return driver.ErrBadConn
	}
	return nil
}

func (c *connection) Ping(ctx context.Context) error { return c.exec(ctx, "SELECT 1") }

func (c *connection) exec(ctx context.Context, script string) error {
	_, err := c.ExecContext(ctx, script, nil)
	return err
}

func (c *connection) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

// BeginTx satisfies every isolation level, because transactions are serializable.
func (c *connection) BeginTx(ctx context.Context, _ driver.TxOptions) (driver.Tx, error) {
	return transaction{c}, c.exec(ctx, "BEGIN")
}

type transaction struct{ *connection }

func (t transaction) Commit() error {
	err := t.exec(context.Background(), "COMMIT")
	if err != nil {
		// SQLite may keep the transaction open, but database/sql takes it for finished.
		t.Rollback()
	}
	return err
}

func (t transaction) Rollback() error { return t.exec(context.Background(), "ROLLBACK") }

// Prepare only stores the text, because the host has no prepared statements.
func (c *connection) Prepare(script string) (driver.Stmt, error) { return prepared{c, script}, nil }

type prepared struct {
	connection *connection
	script     string
}

func (p prepared) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return p.connection.ExecContext(ctx, p.script, args)
}

func (p prepared) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return p.connection.QueryContext(ctx, p.script, args)
}

// database/sql calls the methods with a context instead of these two.
func (prepared) Exec([]driver.Value) (driver.Result, error) { return nil, errors.ErrUnsupported }
func (prepared) Query([]driver.Value) (driver.Rows, error)  { return nil, errors.ErrUnsupported }

func (prepared) NumInput() int { return -1 }
func (prepared) Close() error  { return nil }

type result struct {
	id, count int64
	err       error
}

func (r result) LastInsertId() (int64, error) { return r.id, r.err }
func (r result) RowsAffected() (int64, error) { return r.count, r.err }
