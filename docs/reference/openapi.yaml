openapi: 3.0.3
info:
  title: Annulus HTTP API
  version: "1"
  description: >-
    Served on the HTTP port of a node with `http-kv = true`. Keys and prefixes are percent-encoded bytes. Requests from
    browsers are refused. See http.md for the details.
servers:
  - url: http://127.0.0.1:7402
security:
  - {}
  - token: []
paths:
  /v1/kv/{key}:
    parameters:
      - name: key
        in: path
        required: true
        description: 1 to 4,096 bytes, which may include slashes.
        schema: { type: string, minLength: 1, maxLength: 4096 }
      - $ref: "#/components/parameters/timeout"
      - $ref: "#/components/parameters/session"
      - $ref: "#/components/parameters/ifMatch"
      - $ref: "#/components/parameters/ifNoneMatch"
    get:
      operationId: get
      summary: Read a key
      parameters:
        - $ref: "#/components/parameters/consistency"
        - $ref: "#/components/parameters/snapshot"
      responses:
        "200": { $ref: "#/components/responses/Found" }
        "304": { $ref: "#/components/responses/Unchanged" }
        "404": { $ref: "#/components/responses/Missing" }
        "410": { $ref: "#/components/responses/Ended" }
        "412": { $ref: "#/components/responses/Failed" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    head:
      operationId: head
      summary: Read the version and the TTL of a key
      parameters:
        - $ref: "#/components/parameters/consistency"
        - $ref: "#/components/parameters/snapshot"
      responses:
        "200":
          description: The key exists.
          headers:
            ETag: { $ref: "#/components/headers/ETag" }
            Annulus-Expires-In-Ms: { $ref: "#/components/headers/ExpiresIn" }
        "304": { $ref: "#/components/responses/Unchanged" }
        4XX: { description: "As for `get`, but without a body." }
        5XX: { description: "As for `get`, but without a body." }
    put:
      operationId: put
      summary: Set a key
      parameters:
        - $ref: "#/components/parameters/ttl"
        - $ref: "#/components/parameters/requestId"
      requestBody: { $ref: "#/components/requestBodies/Value" }
      responses:
        "200": { $ref: "#/components/responses/Written" }
        "409": { $ref: "#/components/responses/Restored" }
        "412": { $ref: "#/components/responses/Failed" }
        "422": { $ref: "#/components/responses/Reused" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    patch:
      operationId: expire
      summary: Set the TTL of a key, and keep its value
      parameters:
        - { name: ttl, in: query, required: true, schema: { $ref: "#/components/schemas/Duration" } }
        - $ref: "#/components/parameters/requestId"
      responses:
        "200": { $ref: "#/components/responses/Written" }
        "404": { $ref: "#/components/responses/Missing" }
        "409": { $ref: "#/components/responses/Restored" }
        "412": { $ref: "#/components/responses/Failed" }
        "422": { $ref: "#/components/responses/Reused" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    delete:
      operationId: delete
      summary: Delete a key, if it exists
      parameters:
        - $ref: "#/components/parameters/requestId"
      responses:
        "200": { $ref: "#/components/responses/Written" }
        "409": { $ref: "#/components/responses/Restored" }
        "412": { $ref: "#/components/responses/Failed" }
        "422": { $ref: "#/components/responses/Reused" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
  /v1/kv:
    parameters:
      - $ref: "#/components/parameters/timeout"
      - $ref: "#/components/parameters/session"
    get:
      operationId: listOrGet
      summary: List one page of a range of keys
      description: Needs `prefix`, `from` or `to`. To read one key, use `get` or `getByParameter`.
      parameters:
        - { name: prefix, in: query, schema: { type: string, maxLength: 4096 } }
        - name: limit
          in: query
          schema: { type: integer, minimum: 1, maximum: 4294967295, default: 1000 }
        - name: page
          in: query
          description: The `next_page` of the previous page.
          schema: { type: string }
        - { name: keys_only, in: query, schema: { type: boolean, default: false } }
        - $ref: "#/components/parameters/consistency"
        - $ref: "#/components/parameters/snapshot"
        - name: from
          in: query
          description: The inclusive lower bound, also with `reverse`.
          schema: { type: string, maxLength: 4097 }
        - name: to
          in: query
          description: The exclusive upper bound. It must not sort before `from`.
          schema: { type: string, minLength: 1, maxLength: 4097 }
        - name: reverse
          in: query
          description: Lists the keys in descending order.
          schema: { type: boolean }
        - name: delimiter
          in: query
          description: Folds the keys that contain it after the prefix into one entry per common prefix.
          schema: { type: string, maxLength: 4096 }
      responses:
        "200":
          description: A page, which can be short or empty even if it is not the last.
          headers:
            Annulus-Node: { $ref: "#/components/headers/Node" }
            Annulus-Staleness-Ms: { $ref: "#/components/headers/Staleness" }
            Annulus-Session: { $ref: "#/components/headers/Session" }
          content: { application/json: { schema: { $ref: "#/components/schemas/Page" } } }
        "410": { $ref: "#/components/responses/Ended" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    put:
      operationId: putByParameter
      summary: Set a key that a path cannot hold, such as `..`
      parameters:
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/ttl"
        - $ref: "#/components/parameters/requestId"
        - $ref: "#/components/parameters/ifMatch"
        - $ref: "#/components/parameters/ifNoneMatch"
      requestBody: { $ref: "#/components/requestBodies/Value" }
      responses:
        "200": { $ref: "#/components/responses/Written" }
        "409": { $ref: "#/components/responses/Restored" }
        "412": { $ref: "#/components/responses/Failed" }
        "422": { $ref: "#/components/responses/Reused" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    patch:
      operationId: expireByParameter
      summary: Set the TTL of a key that a path cannot hold
      parameters:
        - $ref: "#/components/parameters/key"
        - { name: ttl, in: query, required: true, schema: { $ref: "#/components/schemas/Duration" } }
        - $ref: "#/components/parameters/requestId"
        - $ref: "#/components/parameters/ifMatch"
        - $ref: "#/components/parameters/ifNoneMatch"
      responses:
        "200": { $ref: "#/components/responses/Written" }
        "404": { $ref: "#/components/responses/Missing" }
        "409": { $ref: "#/components/responses/Restored" }
        "412": { $ref: "#/components/responses/Failed" }
        "422": { $ref: "#/components/responses/Reused" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    delete:
      operationId: deleteByParameter
      summary: Delete a key that a path cannot hold
      parameters:
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/requestId"
        - $ref: "#/components/parameters/ifMatch"
        - $ref: "#/components/parameters/ifNoneMatch"
      responses:
        "200": { $ref: "#/components/responses/Written" }
        "409": { $ref: "#/components/responses/Restored" }
        "412": { $ref: "#/components/responses/Failed" }
        "422": { $ref: "#/components/responses/Reused" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
  # The slash is optional. It gives the read a path of its own, because generators take one reply type per operation.
  /v1/kv/:
    get:
      operationId: getByParameter
      summary: Read a key that a path cannot hold, such as `..`
      parameters:
        - $ref: "#/components/parameters/key"
        - $ref: "#/components/parameters/consistency"
        - $ref: "#/components/parameters/snapshot"
        - $ref: "#/components/parameters/timeout"
        - $ref: "#/components/parameters/session"
        - $ref: "#/components/parameters/ifMatch"
        - $ref: "#/components/parameters/ifNoneMatch"
      responses:
        "200": { $ref: "#/components/responses/Found" }
        "304": { $ref: "#/components/responses/Unchanged" }
        "404": { $ref: "#/components/responses/Missing" }
        "410": { $ref: "#/components/responses/Ended" }
        "412": { $ref: "#/components/responses/Failed" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
  /v1/snapshot:
    parameters:
      - $ref: "#/components/parameters/timeout"
    post:
      operationId: openSnapshot
      summary: Capture all keys at one instant
      parameters:
        - name: ttl
          in: query
          description: How long the snapshot can be read, 30s by default and at most 5m.
          schema: { $ref: "#/components/schemas/Duration" }
      responses:
        "200":
          description: The token for reads and listings.
          content:
            application/json:
              schema: { type: object, required: [snapshot], properties: { snapshot: { type: string } } }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    delete:
      operationId: closeSnapshot
      summary: Close a snapshot
      parameters:
        - { name: snapshot, in: query, required: true, schema: { type: string } }
      responses:
        "200":
          description: The snapshot has ended.
          content: { application/json: { schema: { type: object } } }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
  /v1/txn:
    post:
      operationId: txn
      summary: Change any keys atomically, if all conditions hold
      parameters:
        - name: results
          in: query
          description: Reports whether each changed key existed, and the sums of at most 100 increments.
          schema: { type: boolean, default: false }
        - $ref: "#/components/parameters/base64"
        - $ref: "#/components/parameters/timeout"
        - $ref: "#/components/parameters/session"
        - $ref: "#/components/parameters/requestId"
      requestBody:
        required: true
        description: At most 1,000 changes and 1,000 conditions. A single step needs no array.
        content:
          application/json:
            schema:
              oneOf:
                - { type: array, minItems: 1, items: { $ref: "#/components/schemas/Step" } }
                - $ref: "#/components/schemas/Step"
            example: [{ op: incr, key: visits, by: 1 }]
      responses:
        "200":
          description: The transaction has committed.
          headers:
            Annulus-Session: { $ref: "#/components/headers/Session" }
            Idempotency-Key: { $ref: "#/components/headers/RequestId" }
          content: { application/json: { schema: { $ref: "#/components/schemas/Committed" } } }
        "409": { $ref: "#/components/responses/Restored" }
        "412": { $ref: "#/components/responses/Failed" }
        "422": { $ref: "#/components/responses/Reused" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
  /v1/watch:
    post:
      operationId: watch
      summary: Wait for the next changes of a key or a prefix
      parameters:
        - $ref: "#/components/parameters/base64"
        - $ref: "#/components/parameters/wait"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              description: Needs either `key` or `prefix`, and takes either `initial` or `position`.
              additionalProperties: false
              properties:
                key: { type: string, nullable: true }
                prefix: { type: string, nullable: true }
                initial: { type: boolean, nullable: true, description: Lists the existing keys first. }
                position: { type: string, nullable: true, description: The position of the last reply. }
            example: { prefix: config/, initial: true }
      responses:
        "200":
          description: The events since the position, which may be none.
          content:
            application/json:
              schema:
                type: object
                required: [events, position]
                properties:
                  events: { type: array, items: { $ref: "#/components/schemas/Event" } }
                  position: { type: string }
        "410":
          description: The position is too old. Start again with `initial`.
          content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
  /v1/lock/{key}:
    parameters:
      - name: key
        in: path
        required: true
        description: 1 to 2,000 bytes, which may include slashes.
        schema: { type: string, minLength: 1, maxLength: 2000 }
    post:
      operationId: acquireLock
      summary: Wait for a lock
      description: Needs `ttl` to join the queue, or `lease` to keep waiting. Waits for at most a third of the TTL.
      parameters:
        - { name: ttl, in: query, schema: { $ref: "#/components/schemas/Duration" } }
        - { name: lease, in: query, schema: { type: string } }
        - $ref: "#/components/parameters/wait"
      responses:
        "200": { $ref: "#/components/responses/Held" }
        "409":
          description: The lock is taken. Send the `lease` to keep waiting, or to leave the queue.
          content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
        "412": { $ref: "#/components/responses/Lost" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    put:
      operationId: renewLock
      summary: Renew a lock that is held
      parameters:
        - $ref: "#/components/parameters/lease"
        - $ref: "#/components/parameters/timeout"
      responses:
        "200": { $ref: "#/components/responses/Held" }
        "412": { $ref: "#/components/responses/Lost" }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
    delete:
      operationId: releaseLock
      summary: Release a lock, or leave its queue
      parameters:
        - $ref: "#/components/parameters/lease"
        - $ref: "#/components/parameters/timeout"
      responses:
        "200":
          description: The lease has ended.
          content:
            application/json:
              schema: { type: object, required: [lease], properties: { lease: { type: string } } }
        4XX: { $ref: "#/components/responses/Error" }
        5XX: { $ref: "#/components/responses/Error" }
components:
  securitySchemes:
    token: { type: http, scheme: bearer, description: An API token or a JWT. A client certificate also works. }
  parameters:
    key: { name: key, in: query, required: true, schema: { type: string, minLength: 1, maxLength: 4096 } }
    ttl:
      name: ttl
      in: query
      description: The key expires after this time. Without it, the key never expires.
      schema: { $ref: "#/components/schemas/Duration" }
    timeout:
      name: timeout
      in: query
      description: The deadline, 5s by default and at most 60s.
      schema: { $ref: "#/components/schemas/Duration" }
    wait:
      name: timeout
      in: query
      description: The time to wait, 25s by default and at most 60s.
      schema: { $ref: "#/components/schemas/Duration" }
    lease: { name: lease, in: query, required: true, schema: { type: string } }
    base64:
      name: base64
      in: query
      description: The keys and values in the request's body are base64.
      schema: { type: boolean, default: false }
    consistency:
      name: consistency
      in: query
      schema: { type: string, pattern: "^(cp|CP|linearizable|ap|AP|any|session|bounded:([0-9.]+(ms|s|m|h|d))+)$" }
    snapshot:
      name: snapshot
      in: query
      description: A token from `openSnapshot`. It cannot be combined with `consistency` or a session.
      schema: { type: string }
    session:
      name: Annulus-Session
      in: header
      description: Either `new`, or this header of an earlier reply.
      schema: { type: string, example: new }
    ifMatch:
      name: If-Match
      in: header
      description: The key must have one of these versions, or exist for `*`.
      schema: { $ref: "#/components/schemas/Tags" }
    ifNoneMatch:
      name: If-None-Match
      in: header
      description: The key must have none of these versions, or be missing for `*`. Otherwise a read gets 304.
      schema: { $ref: "#/components/schemas/Tags" }
    requestId:
      name: Idempotency-Key
      in: header
      description: >-
        A new random id for each write. For ten minutes, an identical repeat at any node of the cluster gets the first
        result. The id is not recognised on another key, unless both keys have the same `{tag}`, nor at a standby or a
        mirror, so the write is applied there again. A shard that has used up its budget for ids is slowed, but never
        shut. Repeat a write that gets 429 after its Retry-After.
      schema: { type: string }
  headers:
    ETag:
      description: The key's version.
      schema: { type: string, pattern: '^"[0-9]+"$' }
    ExpiresIn:
      description: The remaining TTL, if the key has one.
      schema: { type: integer, minimum: 1 }
    Node:
      description: The ids of the nodes that answered, unless the read was linearizable.
      schema: { type: string }
    Staleness:
      description: The upper bound on the age of the data, unless the read was linearizable.
      schema: { type: string, pattern: "^([0-9]+|unknown)$" }
    RequestId:
      description: The request's header, if it was honoured.
      schema: { type: string }
    Session:
      description: The updated session, if the request had one.
      schema: { type: string }
  requestBodies:
    Value:
      content:
        application/octet-stream:
          schema: { type: string, format: binary, maxLength: 1048576 }
  responses:
    Found:
      description: The value.
      headers:
        ETag: { $ref: "#/components/headers/ETag" }
        Annulus-Expires-In-Ms: { $ref: "#/components/headers/ExpiresIn" }
        Annulus-Node: { $ref: "#/components/headers/Node" }
        Annulus-Staleness-Ms: { $ref: "#/components/headers/Staleness" }
        Annulus-Session: { $ref: "#/components/headers/Session" }
      content:
        application/octet-stream:
          schema: { type: string, format: binary }
    Written:
      description: The key's new version, which is 0 after a delete.
      headers:
        ETag: { $ref: "#/components/headers/ETag" }
        Annulus-Session: { $ref: "#/components/headers/Session" }
        Idempotency-Key: { $ref: "#/components/headers/RequestId" }
      content:
        application/json:
          schema:
            type: object
            required: [version]
            properties:
              version: { type: integer, format: int64, minimum: 0 }
    Held:
      description: The caller holds the lock.
      content:
        application/json:
          schema:
            type: object
            required: [lease, token, remaining_ms]
            properties:
              lease: { type: string }
              token: { type: integer, format: int64, description: "The fencing token, which is the key's version." }
              remaining_ms: { type: integer, format: int64, description: Counts from when the request was sent. }
    Lost:
      description: The lock or the place in its queue is lost.
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
    Ended:
      description: The snapshot has ended. Open another, and repeat all reads.
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
    Unchanged:
      description: The key has a version in If-None-Match.
    Missing:
      description: The key does not exist.
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
    Failed:
      description: The condition failed, and nothing was changed.
      headers:
        Idempotency-Key: { $ref: "#/components/headers/RequestId" }
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
    Restored:
      description: >-
        The Idempotency-Key was first used before a `restore --force`, which may have undone its write. This repeat was
        not applied. Check the data, and use a new id. A restore with `--prefix` or `--missing`, or below state machine version 8,
        invalidates no ids.
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
    Reused:
      description: >-
        The Idempotency-Key belongs to another request, or to this transaction with its steps in another order. That
        request may have been applied, and this one was not. Below state machine version 8, a transaction whose first
        change has another routing key is applied again.
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
    Error:
      description: Only 500 and 504 leave it open whether this attempt was applied.
      content: { application/json: { schema: { $ref: "#/components/schemas/Error" } } }
  schemas:
    Duration: { type: string, pattern: "^([0-9.]+(ms|s|m|h|d))+$", example: 30s }
    Tags: { type: string, description: "`*`, or ETags separated by commas.", example: '"12"' }
    Page:
      type: object
      required: [entries, next_page]
      properties:
        entries: { type: array, items: { $ref: "#/components/schemas/Entry" } }
        next_page: { type: string, nullable: true, description: Null on the last page. }
    Entry:
      type: object
      description: Binary data is in `key_base64` or `value_base64`, instead of `key` or `value`.
      required: [version]
      properties:
        key: { type: string }
        key_base64: { type: string, format: byte }
        value: { type: string }
        value_base64: { type: string, format: byte }
        version: { type: integer, format: int64, minimum: 0, description: 0 for a common prefix. }
        expires_in_ms: { type: integer, format: int64, minimum: 1 }
        lease: { type: boolean, description: Whether the key is attached to a lease. }
        is_prefix: { type: boolean, description: Whether the key is a common prefix that ends with the delimiter. }
    Step:
      type: object
      required: [op, key]
      additionalProperties: false
      properties:
        op: { type: string, enum: [put, delete, incr, expect_absent, expect_present, expect_version] }
        key: { type: string, minLength: 1 }
        value: { type: string, nullable: true, description: Required for `put`. }
        ttl: { type: string, nullable: true, description: "For `put`, such as `30s`." }
        keep_ttl: { type: boolean, nullable: true, description: For `put`. Keeps the key's TTL or lease. }
        by: { type: integer, format: int64, nullable: true, description: Required for `incr`. }
        min: { type: integer, format: int64, nullable: true, description: The lowest sum of an `incr`. }
        max: { type: integer, format: int64, nullable: true, description: The highest sum of an `incr`. }
        version: { type: integer, format: int64, nullable: true, description: Required for `expect_version`. }
    Committed:
      type: object
      required: [keys, receipts]
      properties:
        keys:
          type: array
          items:
            type: object
            properties:
              key: { type: string }
              key_base64: { type: string, format: byte }
              existed: { type: boolean }
              value: { type: integer, format: int64, description: The sum of an increment. }
        receipts: { type: array, items: { type: object }, description: One for each shard with a change. }
    Event:
      type: object
      description: A change has the fields of an entry, but only a put has a value.
      required: [type]
      properties:
        type: { type: string, enum: [ready, put, delete, expire, synced] }
        key: { type: string }
        key_base64: { type: string, format: byte }
        value: { type: string }
        value_base64: { type: string, format: byte }
        version: { type: integer, format: int64, minimum: 1 }
        expires_in_ms: { type: integer, format: int64, minimum: 1 }
        initial: { type: boolean, description: Whether the put belongs to the initial listing. }
    Error:
      type: object
      required: [kind, message, may_have_applied, retry_after_ms]
      properties:
        kind: { type: string, example: PreconditionFailed }
        message: { type: string }
        may_have_applied: { type: string, enum: ["no", "yes", unknown] }
        retry_after_ms: { type: integer, minimum: 0 }
        field: { type: string, description: The invalid input. }
        limit: { type: string, description: The limit that was reached. }
        current: { type: integer, format: int64, nullable: true, description: The version after a failed condition. }
        oldest: { type: integer, format: int64, description: "For a watch's 410, the oldest revision that the shard has retained." }
        reason: { type: string, description: "For a transaction's 412: `guard`, `out_of_bounds` or `not_a_number`." }
        line: { type: integer, description: The line of the step that failed. }
        key: { type: string, description: The key of that step. }
        value: { type: integer, format: int64, description: The number that an increment left unchanged. }
        lease: { type: string, description: The lease of a caller that is waiting for a lock. }
