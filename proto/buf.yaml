version: v2
lint:
  use: [STANDARD]
breaking:
  use: [FILE]
  # The baseline has no file options. Go needs its option, and the others spell out protoc's defaults, which buf cannot tell.
  ignore_only:
    FILE_SAME_GO_PACKAGE: &released
      - holdfast/v1/cache.proto
      - holdfast/v1/cluster.proto
      - holdfast/v1/loader.proto
      - holdfast/v1/upstream.proto
    FILE_SAME_CSHARP_NAMESPACE: *released
    FILE_SAME_JAVA_OUTER_CLASSNAME: *released
    FILE_SAME_JAVA_PACKAGE: *released
    FILE_SAME_PHP_NAMESPACE: *released
    FILE_SAME_RUBY_PACKAGE: *released
