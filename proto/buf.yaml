version: v2
lint:
  use: [STANDARD]
breaking:
  use: [FILE, FIELD_NO_DELETE_UNLESS_NAME_RESERVED, FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED]
  # No program uses the messages between nodes, so their fields may go once they are reserved, and with them their types.
  ignore_only:
    FIELD_NO_DELETE: [holdfast/peer]
    MESSAGE_NO_DELETE: [holdfast/peer]
    ENUM_NO_DELETE: [holdfast/peer]
