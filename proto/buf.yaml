version: v2
lint:
  use: [STANDARD]
breaking:
  use: [FILE, FIELD_NO_DELETE_UNLESS_NAME_RESERVED, FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED]
  # No program uses the messages between nodes, so their fields may go once they are reserved.
  ignore_only:
    FIELD_NO_DELETE: [holdfast/peer]
